/* Definitions shared by all kernels: the calling convention, and the maths functions whose rounding would otherwise
 * depend on the C library.
 *
 * Results are bit-reproducible. They depend only on the inputs, not on the other rows of a batch, the thread count, the
 * CPU or the operating system. Integer sums are exact in any order. Every float operation is explicit, and the compiler
 * may not reorder or fuse any (-ffp-contract=off). No C library is used.
 *
 * The kernels do not validate tensor shapes; operators.py does so before it creates a call.
 */
#pragma once
#include <stddef.h>
#include <stdint.h>

#ifdef _WIN32
#define EXPORT __attribute__((dllexport))
#else
#define EXPORT __attribute__((visibility("default")))
#endif

/* INLINE forces inlining, so that branches on constant arguments are removed at compile time. */
#ifdef __clang__
#define INLINE static inline __attribute__((always_inline))
#else /* GCC, which only the tests use, cannot force inlining of a call through a pointer. */
#define INLINE static inline
#endif
/* A function that is not inlined is compiled only once, and its loops can use all registers. */
#define NO_INLINE static __attribute__((noinline))
#define UNUSED __attribute__((unused))
/* UNROLL unrolls the next loop, so that the arrays it indexes can live in registers. */
#define UNROLL _Pragma("GCC unroll 16")
#define EACH(i, count) UNROLL for (int i = 0; i < (count); i++)
#define UNROLL_TWICE _Pragma("GCC unroll 2")
#define NO_UNROLL _Pragma("GCC unroll 1")
/* ELEMENTWISE vectorises the next loop. Its iterations must be independent, even if it operates in place. */
#ifdef __clang__
#define ELEMENTWISE _Pragma("clang loop vectorize(assume_safety) interleave_count(2)")
#else
#define ELEMENTWISE _Pragma("GCC ivdep")
#endif

INLINE int64_t smaller(int64_t a, int64_t b) { return a < b ? a : b; }
INLINE int64_t larger(int64_t a, int64_t b) { return a > b ? a : b; }
INLINE int64_t round_up(int64_t n, int64_t unit) { return (n + unit - 1) / unit * unit; }

/* ---- Calls ---- */

/* These are ggml's type IDs for activations and KV caches. The IDs of weight types are in formats/. */
enum { F32 = 0, F16 = 1, Q8_0 = 8 };

/* A ggml graph node, mirrored by `GgmlTensor` in ggml.py. `ne` is the shape, innermost dimension first, and `nb` holds
 * the strides in bytes. */
typedef struct Tensor {
    int32_t type;
    void *buffer;
    int64_t ne[4], nb[4];
    int32_t op;
    union { int32_t whole; float real; } params[16];
    int32_t flags;
    const struct Tensor *src[10], *view_src;
    size_t view_offset;
    char *data, name[64];
    void *extra;
    char padding[8];
} Tensor;

/* One kernel invocation, mirrored by `KernelCall` in native.py. ggml sees only `shell`, a custom operator that runs on
 * all its threads. */
typedef struct {
    Tensor shell;
    const Tensor *node;  /* This node describes the operation and receives the result. */
    const void *operand; /* The kernel reads this in addition to the node's sources. */
    void *scratch;
    int64_t most_threads; /* The scratch buffer is sized for this many threads; extra threads return immediately. */
    int64_t taken;        /* `take` uses this counter to hand out tasks. */
    const uint32_t *grid; /* This points to the weights' codebook, if their quantisation type has one. */
} Call;

#define KERNEL(name) EXPORT void name(Call *call, int thread, int threads)

/* Claim the next of `count` tasks and return its index, or -1 if none is left. The last thread to receive -1 resets the
 * counter. */
INLINE int64_t take(Call *call, int64_t count, int threads) {
    int64_t task = __atomic_fetch_add(&call->taken, 1, __ATOMIC_RELAXED);
    if (task == count + smaller(threads, call->most_threads) - 1) __atomic_store_n(&call->taken, 0, __ATOMIC_RELAXED);
    return task < count ? task : -1;
}

/* Split range(count) evenly among the threads, and loop over this thread's slice. */
#define FOR_SHARE(i, count) \
    for (int64_t i = (count) * thread / threads, i##_end = (count) * (thread + 1) / threads; i < i##_end; i++)

INLINE int64_t rows_of(const Tensor *t) { return t->ne[1] * t->ne[2] * t->ne[3]; }

/* t[i3, i2, i1, :] */
INLINE void *row_at(const Tensor *t, int64_t i1, int64_t i2, int64_t i3) {
    return t->data + i1 * t->nb[1] + i2 * t->nb[2] + i3 * t->nb[3];
}

/* t.reshape(-1, width)[row] */
INLINE void *row_of(const Tensor *t, int64_t row) {
    return row_at(t, row % t->ne[1], row / t->ne[1] % t->ne[2], row / t->ne[1] / t->ne[2]);
}

/* ---- Matrix multiplication: products.c, or scalar_products.c ---- */

enum { PACKED_ROWS = 32, MOST_EXPERTS = 1024 };

/* Repack `count` rows of a GGUF tensor, starting at row `first`, into the layout that `multiply` reads. Each matrix of
 * the tensor has `height` rows, and takes round_up(height, PACKED_ROWS) rows in `packed`, which must be
 * zero-initialised. Rows must be packed exactly once and in order. */
EXPORT void pack(int type, int64_t width, int64_t height, const uint8_t *rows, int64_t first, int64_t count,
                 uint8_t *packed);
/* Return the scratch size needed to multiply `rows` input rows. In an MoE layer, a token counts once for each expert
 * that it uses. */
EXPORT int64_t product_scratch(int type, int64_t width, int64_t rows, int64_t threads);
/* A matrix multiplication is two calls that share a scratch buffer. `multiply` takes the packed weights as its
 * operand. */
KERNEL(quantize);
KERNEL(multiply);

/* Return the input vector for an output row. In an MoE layer (`src[2]` holds the expert IDs), rows are ordered by token
 * and then by the token's experts. */
INLINE const float *input_of(const Tensor *node, int64_t row) {
    const Tensor *inputs = node->src[1], *ids = node->src[2];
    return ids ? row_at(inputs, row % ids->ne[0] % inputs->ne[1], row / ids->ne[0], 0) : row_of(inputs, row);
}

/* Return the index of the expert matrix for a row, or -1 if the ID is out of range. Such a row's result is NaN. */
INLINE int expert_of(const Tensor *node, int64_t row) {
    const Tensor *ids = node->src[2];
    int32_t expert = ids ? ((const int32_t *)row_at(ids, row / ids->ne[0], 0, 0))[row % ids->ne[0]] : 0;
    return expert >= 0 && expert < node->src[0]->ne[2] ? expert : -1;
}

/* ---- Attention: attention.c, or scalar_attention.c ---- */

/* The operand of `attend`, which attention_work.py fills in. A *query* is one attention head of one row. The
 * queries that share a KV head are numbered row by row. */
typedef struct {
    const int32_t *cells;       /* The KV cache cells are listed in position order. */
    const int32_t (*sees)[2];   /* Each row attends to the range [begin, end) of `cells`. */
    const int32_t (*tasks)[2];  /* Each task computes the queries [begin, end), all from one session. */
    int64_t task_count;
    char *scratch;              /* Each thread has `scratch_size` bytes. */
    int64_t scratch_size;
} AttentionPlan;

/* Return the per-thread scratch size for tasks with this many queries and cells. `width` is the larger of the key and
 * value head dimensions. */
EXPORT int64_t attention_scratch(int64_t queries, int64_t cells, int64_t width);
KERNEL(attend);

/* ---- Q8_0 KV cache: cache.c ---- */

/* A block is a float16 scale, and a signed byte for each value. */
enum { Q8_VALUES = 32, Q8_BYTES = 34 };

/* Return the size in bytes of one head's key or value in F16 or Q8_0. */
INLINE int64_t head_bytes(int type, int64_t width) { return type == F16 ? 2 * width : width / Q8_VALUES * Q8_BYTES; }

KERNEL(hadamard);
KERNEL(store_rows);

/* ---- The small operators: operators.c and ranking.c ---- */

/* The RoPE frequency of one pair of dimensions; `rope_angles` takes an array of these as its operand. `axis` selects
 * which of a token's position coordinates rotates the pair. */
typedef struct { double turns; float magnitude; int32_t axis; } Frequency;

KERNEL(rms_norm); KERNEL(norm); KERNEL(l2_norm); KERNEL(scale_by); KERNEL(sum_rows); KERNEL(soft_max); KERNEL(argsort);
KERNEL(top_k); KERNEL(binary_add); KERNEL(binary_sub); KERNEL(binary_mul); KERNEL(binary_div); KERNEL(add_id);
KERNEL(unary_sqr); KERNEL(unary_sqrt); KERNEL(unary_sigmoid); KERNEL(unary_silu); KERNEL(unary_gelu);
KERNEL(unary_softplus); KERNEL(unary_tanh); KERNEL(unary_exp); KERNEL(reglu); KERNEL(swiglu); KERNEL(geglu);
KERNEL(swiglu_oai); KERNEL(rope_angles); KERNEL(rope); KERNEL(ssm_conv); KERNEL(gated_delta_net);

/* ---- Arithmetic ---- */

#define INFINITY __builtin_inff()
#define NAN __builtin_nanf("")
/* Adding this to a float below 2^22 rounds it to the nearest integer, which is then in the low bits. */
#define ROUNDER 0x1.8p23f

/* Return a * b + c with a single rounding (fused multiply-add). */
INLINE float fused(float a, float b, float c) { return __builtin_fmaf(a, b, c); }
INLINE uint32_t bits_of(float x) { return (union { float real; uint32_t bits; }){.real = x}.bits; }
INLINE float from_bits(uint32_t bits) { return (union { float real; uint32_t bits; }){.bits = bits}.real; }

/* Load a float16 from a possibly unaligned address. */
INLINE float half_at(const void *address) {
    const uint8_t *bytes = address;
    uint32_t half = bytes[0] | (uint32_t)bytes[1] << 8, magnitude = (half & 0x7fff) << 13;
    float value = (half & 0x7c00) == 0x7c00 ? from_bits(magnitude | 0x7f800000) : from_bits(magnitude) * 0x1p112f;
    return half >> 15 ? -value : value;
}

/* Return e^x with an error of 2e-7. Results below e^-69 are flushed to 0, because multiplying smaller numbers is
 * slow. */
INLINE float exponential(float x) {
    float clamped = x < -69 ? -69 : x > 88 ? 88 : x;
    float rounded = fused(clamped, 1.44269504f, ROUNDER);
    float n = rounded - ROUNDER;
    float rest = fused(n, 2.12194440e-4f, fused(n, -0.693359375f, clamped)); /* x - n ln 2 */
    float series = fused(rest, 1.f / 720, 1.f / 120);
    series = fused(rest, series, 1.f / 24);
    series = fused(rest, series, 1.f / 6);
    series = fused(rest, series, 0.5f);
    series = fused(rest, series, 1);
    series = fused(rest, series, 1);
    float power = from_bits((bits_of(rounded) + 127) << 23); /* 2^n */
    return x < -69 ? 0 : series * power;
}

INLINE float hyperbolic_tangent(float x) { return 1 - 2 / (exponential(2 * x) + 1); }

/* Map a float to an integer with the same sort order. The compiler may reorder integer comparisons, so it can vectorise
 * them. */
INLINE int32_t mirror_negative(int32_t bits) { return bits ^ (bits >> 31 & 0x7fffffff); }
INLINE int32_t ordered(float x) { return mirror_negative((int32_t)bits_of(x)); }

INLINE float maximum(const float *x, int64_t n, float at_least) {
    int32_t most = ordered(at_least);
    for (int64_t i = 0; i < n; i++) most = ordered(x[i]) > most ? ordered(x[i]) : most;
    return from_bits((uint32_t)mirror_negative(most));
}

/* Replace scores by unnormalised softmax weights, and return the normalisation factor. `sink` is an attention sink: an
 * extra score that only adds to the denominator. The sum uses fixed point with a unit of 2^-30, so it does not depend
 * on where masked (-INFINITY) scores are. */
INLINE float softmax_weights(float *scores, int64_t n, float sink) {
    float top = maximum(scores, n, sink);
    top = top == -INFINITY ? 0 : top;
    float sunk = exponential(sink - top);
    int64_t sum = sunk > 0 ? (int32_t)(sunk * 0x1p30f) : 0;
    for (int64_t i = 0; i < n; i++) {
        scores[i] = exponential(scores[i] - top);
        sum += (int32_t)((scores[i] > 0 ? scores[i] : 0) * 0x1p30f);
    }
    return sum ? 0x1p30f / (float)sum : 0;
}

/* Quantise `n` inputs to 8 bits, and return their scale. A non-finite input gives a non-finite scale. */
INLINE float round_to_bytes(const float *x, int n, int8_t *restrict bytes) {
    uint32_t most = 0;
    for (int i = 0; i < n; i++) {
        uint32_t magnitude = bits_of(x[i]) & 0x7fffffff;
        most = magnitude > most ? magnitude : most;
    }
    float inverse = from_bits(most) > 1e-30f ? 127 / from_bits(most) : 0;
    for (int i = 0; i < n; i++) bytes[i] = (int8_t)bits_of(x[i] * inverse + ROUNDER);
    return from_bits(most) / 127;
}

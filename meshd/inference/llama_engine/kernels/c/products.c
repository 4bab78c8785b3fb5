/* Matrix products, with or without experts. They give the bits of scalar_products.c quickly.
 *
 * LANES rows of weights form a *tile*, in which their bytes are interleaved so that one lane of a vector is one output.
 * No sum then crosses lanes, and the width of a vector does not show in the result. A *span* of 256 weights of each row
 * is unpacked into a form that all types share, and then multiplied by all rows of inputs. So a few more rows cost
 * little. */
#include "vectors.h"

enum {
    SPAN = 256,
    GROUP = 32,           /* weights of a span that are unpacked together */
    ROWS = REGISTERS / 4, /* of inputs whose sums stay in registers */
    BATCH = 128,          /* of inputs that use one unpacked span */
    ROUNDS = 4,           /* of tasks in a product; see `first_tile` */
    AHEAD_BYTES = 8192,   /* weights are asked for so long before their use */
    NIBBLES = 0x0f0f0f0f, /* the low half of each byte */
};

/* ---- Weights ----
 * A block of a tile holds the GGUF blocks of its rows. Each field of the head, and then each word of four bytes, comes
 * once for every row. So packed weights are as large as in the file. */

/* The blocks as a GGUF has them, with the bytes of each field. `d` is the block's scale and `dmin` that of its
 * minimums, both in half precision; `e` is an exponent of two. The head is in brackets, and the rest is the body.
 *
 *   256 weights   Q4_K     [ d 2 | dmin 2 ]  scales and minimums 12 | nibbles 128
 *                 Q5_K     [ d 2 | dmin 2 ]  scales and minimums 12 | fifth bits 32 | nibbles 128
 *                 Q6_K     nibbles 128 | fifth and sixth bits 64 | scales 16  [ d 2 ]
 *                 IQ4_XS   [ d 2 | scales' high bits 2 ]  scales' nibbles 4 | nibbles 128
 *    32 weights   Q8_0     [ d 2 ]  bytes 32
 *                 Q5_0     [ d 2 ]  fifth bits 4 | nibbles 16
 *                 Q4_0     [ d 2 ]  nibbles 16
 *                 IQ4_NL   [ d 2 ]  nibbles 16
 *                 MXFP4    [ e 1 ]  nibbles 16
 *     1 weight    F32      value 4
 *                 F16      [ value 2 ]
 *                 BF16     [ value 2 ]
 *
 * These are the words at which the fields begin, in a body that has several. */
enum { K_SCALES = 0, K_MINIMUMS = 1, K_LATER_NIBBLES = 2 }; /* of Q4_K and Q5_K; see `scale_of` */
enum { Q4_K_NIBBLES = 3 };
enum { Q5_K_HIGH_BITS = 3, Q5_K_NIBBLES = 11 };
enum { Q6_K_NIBBLES = 0, Q6_K_HIGH_BITS = 32, Q6_K_SCALES = 48 };
enum { IQ4_XS_SCALES = 0, IQ4_XS_NIBBLES = 1 };
enum { Q5_0_HIGH_BITS = 0, Q5_0_NIBBLES = 1 };
enum { SECOND_HEAD_FIELD = 2 * LANES }; /* in bytes, in a block of a tile */

/* Q5_0 has the fifth bit of weight 4k + i at bit 4k + i. At bit 8i + k it is in the weight's own byte. */
INLINE uint32_t spread_fifth_bits(uint32_t bits) {
    uint32_t spread = 0;
    UNROLL for (int k = 0; k < 8; k++) spread |= ((bits >> 4 * k & 15) * 0x00204081 & 0x01010101) << k;
    return spread;
}

INLINE void pack_block(int type, const uint8_t *from, int lane, uint8_t *to) {
    Format format = format_of(type);
    const uint8_t *head = type == Q6_K ? from + format.size - format.head : from;
    const uint8_t *body = type == Q6_K ? from : from + format.head;
    int field = format.head == 1 ? 1 : 2;
    for (int at = 0; at < format.head; at += field) __builtin_memcpy(to + at * LANES + lane * field, head + at, field);
    _Pragma("GCC unroll 4") for (int at = 0; at < format.size - format.head; at += 4) {
        uint32_t word = LOAD(uint32_t, body + at);
        if (type == Q5_0 && at == 4 * Q5_0_HIGH_BITS) word = spread_fifth_bits(word);
        __builtin_memcpy(to + (format.head + at) * LANES + lane * 4, &word, 4);
    }
}

/* Calls `function(TYPE, ...)` with the type as a constant, so that each type gets its own code. */
#define WITH_TYPE(type, function, ...) \
    switch (type) { \
    case Q4_K: function(Q4_K, __VA_ARGS__); break; \
    case Q5_K: function(Q5_K, __VA_ARGS__); break; \
    case Q6_K: function(Q6_K, __VA_ARGS__); break; \
    case IQ4_XS: function(IQ4_XS, __VA_ARGS__); break; \
    case Q8_0: function(Q8_0, __VA_ARGS__); break; \
    case Q5_0: function(Q5_0, __VA_ARGS__); break; \
    case Q4_0: function(Q4_0, __VA_ARGS__); break; \
    case IQ4_NL: function(IQ4_NL, __VA_ARGS__); break; \
    case MXFP4: function(MXFP4, __VA_ARGS__); break; \
    case F32: function(F32, __VA_ARGS__); break; \
    case F16: function(F16, __VA_ARGS__); break; \
    case BF16: function(BF16, __VA_ARGS__); break; \
    }

INLINE void pack_row(int type, int64_t blocks, const uint8_t *row, int lane, uint8_t *tile) {
    int64_t size = format_of(type).size;
    NO_UNROLL for (int64_t b = 0; b < blocks; b++) pack_block(type, row + b * size, lane, tile + b * size * LANES);
}

EXPORT void pack(int type, int64_t width, int64_t height, const uint8_t *rows, int64_t first, int64_t count,
                 uint8_t *packed) {
    int64_t blocks = width / format_of(type).values, row_size = bytes_in(type, width);
    for (int64_t i = 0; i < count; i++) {
        int64_t row = (first + i) / height * round_up(height, PACKED_ROWS) + (first + i) % height;
        int lane = (int)(row % LANES);
        WITH_TYPE(type, pack_row, blocks, rows + i * row_size, lane, packed + (row - lane) * row_size)
    }
}

/* Word `index` of a block's body, for every row. */
INLINE words word(int type, const uint8_t *block, int64_t index) {
    return LOAD(words, block + (format_of(type).head + 4 * index) * LANES);
}

/* `unpack` gives weights of so many bits, which are too large by a bias. */
INLINE int bits_in(int type) {
    return type == Q4_K || type == Q4_0                  ? 4
         : type == Q5_K || type == Q5_0 || type == MXFP4 ? 5
         : type == Q6_K                                  ? 6
                                                         : 8; /* Q8_0, IQ4_XS and IQ4_NL */
}

INLINE int bias_of(int type) {
    return type == Q4_K || type == Q5_K ? 0 : bits_in(type) == 8 ? BYTE_BIAS : 1 << (bits_in(type) - 1);
}

/* Weights 4k to 4k + 3 of a block's `group` of 32, as one byte each. */
INLINE words unpack(int type, const uint8_t *block, uint32_t group, int k) {
#define NIBBLE(index, high) (word(type, block, index) >> 4 * (high) & NIBBLES)
    switch (type) {
    case Q4_K: return NIBBLE(Q4_K_NIBBLES + group / 2 * 8 + k, group % 2);
    case Q5_K:
        return NIBBLE(Q5_K_NIBBLES + group / 2 * 8 + k, group % 2)
            | (word(type, block, Q5_K_HIGH_BITS + k) >> group & 0x01010101) << 4;
    case Q6_K:
        return NIBBLE(Q6_K_NIBBLES + group / 4 * 16 + group % 2 * 8 + k, group / 2 % 2)
            | (word(type, block, Q6_K_HIGH_BITS + group / 4 * 8 + k) >> group % 4 * 2 & 0x03030303) << 4;
    case IQ4_XS: return look_up(IQ4_VALUES, BYTE_BIAS, NIBBLE(IQ4_XS_NIBBLES + 4 * group + k % 4, k / 4));
    case Q8_0: return word(type, block, k) ^ BYTE_BIAS * 0x01010101u;
    case Q5_0: return NIBBLE(Q5_0_NIBBLES + k % 4, k / 4) | (word(type, block, Q5_0_HIGH_BITS) >> k & 0x01010101) << 4;
    case Q4_0: return NIBBLE(k % 4, k / 4);
    case IQ4_NL: return look_up(IQ4_VALUES, BYTE_BIAS, NIBBLE(k % 4, k / 4));
    case MXFP4: return look_up(MXFP4_VALUES, bias_of(MXFP4), NIBBLE(k % 4, k / 4));
    default: __builtin_trap();
    }
#undef NIBBLE
}

/* The integer scale of a block's part `index`; Q6_K has 16 parts and the others 8. With `minimum`, its minimum
 * instead. */
INLINE ints scale_of(int type, const uint8_t *block, int index, int minimum) {
    int shift = index % 4 * 8;
    if (type == Q6_K) return (ints)(word(type, block, Q6_K_SCALES + index / 4) << (24 - shift)) >> 24;
    if (type == IQ4_XS) {
        words nibble = word(type, block, IQ4_XS_SCALES) >> 4 * index & 15;
        return (ints)(nibble | (from_shorts(block + SECOND_HEAD_FIELD) >> 2 * index & 3) << 4) - 32;
    }
    if (type != Q4_K && type != Q5_K) __builtin_trap();
    /* Parts 0 to 3 have six bits of a byte each. Parts 4 to 7 have the two bits above those, and a nibble. */
    words first = word(type, block, minimum ? K_MINIMUMS : K_SCALES);
    words low = word(type, block, K_LATER_NIBBLES) >> 4 * minimum;
    words four = index < 4 ? first : (low & NIBBLES) | (first >> 2 & 0x30303030);
    return (ints)(four >> shift & 63);
}

INLINE floats block_scale(int type, const uint8_t *block) {
    if (type != MXFP4) return from_halves(block);
    words exponent = from_bytes(block), tiny = (words)(exponent < 2);
    return (floats)((tiny & (exponent + 1) << 21) | (~tiny & (exponent - 1) << 23));
}

/* A span of a tile. A block of 256 has one float scale, and integer scales for its parts. Blocks of 32 have a float
 * scale each. */
typedef struct {
    words weights[SPAN / 4];
    floats scales[SPAN / GROUP];
    ints part_scales[16];
    words pairs[8];       /* of int16, which multiply the sums of the parts' inputs: minimums, or else their scales */
    floats minimum_scale; /* negated */
} Span;

INLINE int has_minimums(int type) { return type == Q4_K || type == Q5_K; }
INLINE int parts_in(int type) { return type == Q6_K ? 16 : 8; }

INLINE void prefetch(const uint8_t *weights, int size) {
    UNROLL for (int at = 0; at < size; at += 64) __builtin_prefetch(weights + AHEAD_BYTES + at);
}

INLINE void unpack_scales(int type, const uint8_t *block, Span *restrict span) {
    UNROLL for (int part = 0; part < parts_in(type); part++)
        span->part_scales[part] = as_scale(scale_of(type, block, part, 0));
    UNROLL for (int part = 0; part < parts_in(type); part += 2) {
        words even = (words)scale_of(type, block, part, has_minimums(type));
        words odd = (words)scale_of(type, block, part + 1, has_minimums(type));
        span->pairs[part / 2] = (even & 0xffff) | odd << 16;
    }
    span->scales[0] = block_scale(type, block);
    if (has_minimums(type)) span->minimum_scale = -from_halves(block + SECOND_HEAD_FIELD);
}

/* Unpack a span's `group` to `weights`, and a block of 32's scale to `scale`. */
INLINE void unpack_group(int type, const uint8_t *packed, uint32_t group, words *restrict weights,
                         floats *restrict scale) {
    int size = (int)bytes_in(type, SPAN) * LANES / 8, is_block = format_of(type).values == GROUP;
    const uint8_t *part = packed + group * size;
    prefetch(part, size);
    UNROLL for (int k = 0; k < 8; k++)
        weights[k] = is_block ? unpack(type, part, 0, k) : unpack(type, packed, group, k);
    if (is_block) *scale = block_scale(type, part);
}

INLINE void unpack_span(int type, const uint8_t *packed, int64_t groups, Span *restrict span) {
    if (format_of(type).values == GROUP)
        NO_UNROLL for (uint32_t group = 0; group < groups; group++)
            unpack_group(type, packed, group, span->weights + 8 * group, span->scales + group);
    if (format_of(type).values == SPAN) {
        UNROLL_TWICE for (uint32_t group = 0; group < 8; group++)
            unpack_group(type, packed, group, span->weights + 8 * group, NULL);
        unpack_scales(type, packed, span);
    }
}

/* ---- Inputs ----
 * They are rounded to bytes in the blocks of the weights. The scratch has span 0 of all rows, then span 1, and so
 * on. */

typedef struct {
    int8_t bytes[SPAN];
    float scales[SPAN / GROUP];
    union {
        int16_t sums[16];            /* of the parts of a block of 256 */
        int32_t unbias[SPAN / GROUP]; /* -bias * sum, of each block of 32 */
    };
} Input;

INLINE int64_t input_size(int type) { return format_of(type).values == 1 ? SPAN * sizeof(float) : sizeof(Input); }

INLINE int sum_of(const int8_t *bytes, int n) {
    int16_t sum = 0;
    for (int i = 0; i < n; i++) sum += bytes[i];
    return sum;
}

static void quantize_span(int type, const float *x, int64_t count, Input *restrict input) {
    if (format_of(type).values == SPAN) {
        input->scales[0] = round_to_bytes(x, SPAN, input->bytes);
        NO_UNROLL for (int part = 0; part < 16; part++)
            input->sums[part] = (int16_t)sum_of(input->bytes + 16 * part, 16);
        if (parts_in(type) == 8)
            for (int part = 0; part < 8; part++) input->sums[part] = input->sums[2 * part] + input->sums[2 * part + 1];
    } else if (format_of(type).values == GROUP) {
        NO_UNROLL for (int64_t group = 0; group < count / GROUP; group++) {
            input->scales[group] = round_to_bytes(x + GROUP * group, GROUP, input->bytes + GROUP * group);
            input->unbias[group] = -bias_of(type) * sum_of(input->bytes + GROUP * group, GROUP);
        }
    } else {
        for (int64_t i = 0; i < count; i++) ((float *)input)[i] = x[i];
    }
}

/* The scratch begins with this. Rows are sorted by their expert, and a *run* is those of one expert. */
typedef struct {
    int32_t run_count, unused[15];
    struct { int32_t expert, begin, end, unused; } runs[MOST_EXPERTS];
    int32_t rows[]; /* the unsorted number of each */
} Routing;

/* Then come the inputs, and then one of these for each thread. */
typedef struct { Span span; floats results[BATCH]; } Workspace;

INLINE int64_t inputs_at(int64_t rows) { return (int64_t)sizeof(Routing) + 4 * round_up(rows, 16); }

EXPORT int64_t product_scratch(int type, int64_t width, int64_t rows, int64_t threads) {
    return inputs_at(rows) + (round_up(width, SPAN) / SPAN * rows + ROWS) * input_size(type)
        + threads * (int64_t)sizeof(Workspace);
}

KERNEL(quantize) {
    const Tensor *node = call->node, *weights = node->src[0];
    Routing *routing = call->scratch;
    int type = weights->type;
    int64_t rows = rows_of(node), width = weights->ne[0];

    /* A counting sort, which every thread does for itself. */
    uint16_t next[MOST_EXPERTS];
    NO_UNROLL for (int expert = 0; expert < weights->ne[2]; expert++) next[expert] = 0;
    NO_UNROLL for (int64_t row = 0; row < rows; row++) next[larger(0, expert_of(node, row))]++;
    NO_UNROLL for (int expert = 0, begin = 0, runs = 0; expert < weights->ne[2]; expert++) {
        int end = begin + next[expert];
        if (end > begin && thread == 0) {
            routing->runs[runs].expert = expert;
            routing->runs[runs].begin = begin;
            routing->runs[runs].end = end;
            routing->run_count = ++runs;
        }
        next[expert] = (uint16_t)begin;
        begin = end;
    }

    NO_UNROLL for (int64_t row = 0; row < rows; row++) {
        int64_t place = next[larger(0, expert_of(node, row))]++;
        if (place * threads / rows != thread) continue;
        routing->rows[place] = (int32_t)row;
        const float *x = input_of(node, row);
        char *to = (char *)routing + inputs_at(rows) + place * input_size(type);
        NO_UNROLL for (int64_t at = 0; at < width; at += SPAN, to += rows * input_size(type))
            quantize_span(type, x + at, smaller(SPAN, width - at), (Input *)to);
    }
}

/* ---- A span times `n` rows. Each adds its products to `out`. ---- */

/* Add the products of one group to `sums`. Its halves have the `scales`. A partial sum takes so many `dots`. */
INLINE void add_group(const words weights[8], int64_t group, const ints scales[2], const Input *x, int n, int dots,
                      ints *sums) {
    ints parts[ROWS];
    UNROLL for (int k = 0; k < 8; k++)
        UNROLL for (int r = 0; r < n; r++) {
            parts[r] = dot(k % dots ? parts[r] : (ints){0}, weights[k], x[r].bytes + GROUP * group, k, dots);
            if ((k + 1) % dots == 0) sums[r] = add_part(sums[r], parts[r], scales[k / 4]);
        }
}

INLINE void add_group_of_256(int type, const Span *span, const words weights[8], int64_t group, const Input *x, int n,
                             int dots, ints *sums) {
    int64_t first = group * parts_in(type) / 8;
    ints halves[2] = {span->part_scales[first], span->part_scales[first + (dots < 8 && type == Q6_K)]};
    add_group(weights, group, halves, x, n, dots, sums);
}

/* Minimums and biases are the same for a whole part, so they multiply the sum of its inputs. */
INLINE void finish_block_of_256(int type, const Span *span, const ints *sums, const Input *x, int n, floats *out) {
    ints offsets[ROWS];
    UNROLL for (int r = 0; r < n; r++) offsets[r] = (ints){0};
    NO_UNROLL for (int64_t pair = 0; pair < parts_in(type) / 2; pair++)
        UNROLL for (int r = 0; r < n; r++) offsets[r] = add_pairs(offsets[r], span->pairs[pair], x[r].sums + 2 * pair);
    if (has_minimums(type))
        UNROLL for (int r = 0; r < n; r++) {
            floats scaled = fused_lanes(to_floats(sums[r]), span->scales[0] * x[r].scales[0], out[r]);
            out[r] = fused_lanes(to_floats(offsets[r]), span->minimum_scale * x[r].scales[0], scaled);
        }
    else
        UNROLL for (int r = 0; r < n; r++)
            out[r] = fused_lanes(to_floats(sums[r] - offsets[r] * bias_of(type)),
                                 span->scales[0] * x[r].scales[0], out[r]);
}

INLINE void add_block_of_256(int type, const Span *span, const Input *x, int n, int dots, floats *out) {
    ints sums[ROWS];
    UNROLL for (int r = 0; r < n; r++) sums[r] = (ints){0};
    NO_UNROLL for (int64_t group = 0; group < 8; group++)
        add_group_of_256(type, span, span->weights + 8 * group, group, x, n, dots, sums);
    finish_block_of_256(type, span, sums, x, n, out);
}

INLINE void add_block_of_32(const words weights[8], floats scale, int64_t group, const Input *x, int n, int dots,
                            floats *out) {
    ints sums[ROWS], one = as_scale((ints){0} + 1), ones[2] = {one, one};
    UNROLL for (int r = 0; r < n; r++) sums[r] = (ints){0} + x[r].unbias[group];
    add_group(weights, group, ones, x, n, dots, sums);
    UNROLL for (int r = 0; r < n; r++) out[r] = fused_lanes(to_floats(sums[r]), scale * x[r].scales[group], out[r]);
}

INLINE void add_blocks_of_32(const Span *span, int64_t groups, const Input *x, int n, int dots, floats *out) {
    floats totals[ROWS];
    UNROLL for (int r = 0; r < n; r++) totals[r] = out[r];
    NO_UNROLL for (int64_t group = 0; group < groups; group++)
        add_block_of_32(span->weights + 8 * group, span->scales[group], group, x, n, dots, totals);
    UNROLL for (int r = 0; r < n; r++) out[r] = totals[r];
}

INLINE int dots_for(int type) { return (int)smaller(dots_in_a_part(bits_in(type)), 64 / parts_in(type)); }

/* A single row uses each group once, so the weights go from the memory to the product without a stop in the span. */
INLINE void add_to_one_row(int type, const uint8_t *packed, int64_t groups, const Input *x, Span *restrict span,
                           floats *out) {
    words weights[8];
    floats scale, total = *out;
    if (format_of(type).values == GROUP)
        NO_UNROLL for (uint32_t group = 0; group < groups; group++) {
            unpack_group(type, packed, group, weights, &scale);
            add_block_of_32(weights, scale, group, x, 1, dots_for(type), &total);
        }
    if (format_of(type).values == SPAN) {
        ints sum = {0};
        unpack_scales(type, packed, span);
        UNROLL_TWICE for (uint32_t group = 0; group < 8; group++) {
            unpack_group(type, packed, group, weights, NULL);
            add_group_of_256(type, span, weights, group, x, 1, dots_for(type), &sum);
        }
        finish_block_of_256(type, span, &sum, x, 1, &total);
    }
    *out = total;
}

/* Weights that are floats need no unpacking. */
INLINE void add_floats(int type, const uint8_t *weights, int64_t count, const float *x, int n, floats *out) {
    NO_UNROLL for (int64_t at = 0; at < count; at += GROUP) {
        floats sums[ROWS];
        UNROLL for (int r = 0; r < n; r++) sums[r] = (floats){0};
        NO_UNROLL for (int64_t i = at; i < smaller(at + GROUP, count); i++, weights += format_of(type).size * LANES) {
            prefetch(weights, 1);
            floats column = type == F32 ? LOAD(floats, weights)
                          : type == F16 ? from_halves(weights)
                                        : (floats)(from_shorts(weights) << 16);
            UNROLL for (int r = 0; r < n; r++) sums[r] = fused_lanes(column, splat(x[r * SPAN + i]), sums[r]);
        }
        UNROLL for (int r = 0; r < n; r++) out[r] += sums[r];
    }
}

/* Runs `statement` for `n` rows from row `r` on, until all `rows` are done. Each value of `n` gets its own code. The
 * last `n` may be one too many: that row reads what follows in the scratch, and its result is not used. */
#define IN_REGISTERS(rows, statement) \
    NO_UNROLL for (int64_t r = 0; r < (rows);) { \
        if (ROWS > 4 && (rows) - r >= 7) { enum { n = ROWS }; statement; r += n; } \
        else if ((rows) - r >= 3) { enum { n = 4 }; statement; r += n; } \
        else { enum { n = 2 }; statement; r += n; } \
    }

static void multiply_span(int type, const uint8_t *weights, int64_t count, const Input *x, int64_t rows,
                          Workspace *space) {
    Span *span = &space->span;
    floats *out = space->results;
    int64_t groups = count / GROUP;
    if (rows == 1 && format_of(type).values > 1) {
        WITH_TYPE(type, add_to_one_row, weights, groups, x, span, out)
        return;
    }
    WITH_TYPE(type, unpack_span, weights, groups, span)
    int dots = dots_for(type);
#define OF_256(DOTS) \
    if (dots == (DOTS)) { IN_REGISTERS(rows, add_block_of_256(type, span, x + r, n, DOTS, out + r)) return; }
#define OF_32(DOTS) \
    if (dots == (DOTS)) { IN_REGISTERS(rows, add_blocks_of_32(span, groups, x + r, n, DOTS, out + r)) return; }
    if (format_of(type).values == SPAN) {
        OF_256(8) OF_256(4) OF_256(dots_in_a_part(6)) OF_256(dots_in_a_part(8))
    } else if (format_of(type).values == GROUP) {
        OF_32(8) OF_32(dots_in_a_part(5)) OF_32(dots_in_a_part(8))
    } else {
        IN_REGISTERS(rows, add_floats(type, weights, count, (const float *)x + r * SPAN, n, out + r))
    }
#undef OF_256
#undef OF_32
}

/* ---- Whole products ---- */

/* The outputs of one tile, from `output` on, for `count` sorted rows from `place` on. */
static void multiply_tile(const Call *call, const uint8_t *tile, int64_t output, int64_t place, int64_t count,
                          Workspace *space) {
    const Tensor *node = call->node, *weights = node->src[0];
    const Routing *routing = call->scratch;
    int type = weights->type;
    int64_t width = weights->ne[0], height = weights->ne[1], rows = rows_of(node);
    int64_t span_size = bytes_in(type, SPAN) * LANES;
    const char *x = (const char *)routing + inputs_at(rows) + place * input_size(type);

    NO_UNROLL for (int64_t r = 0; r < round_up(count, ROWS); r++) space->results[r] = (floats){0};
    NO_UNROLL for (int64_t at = 0; at < width; at += SPAN, tile += span_size, x += rows * input_size(type))
        multiply_span(type, tile, smaller(SPAN, width - at), (const Input *)x, count, space);
    NO_UNROLL for (int64_t r = 0; r < count; r++) {
        int64_t row = routing->rows[place + r];
        float *to = (float *)node->data + row * height + output;
        if (node->src[2] && expert_of(node, row) < 0) space->results[r] = splat(NAN);
        if (output + LANES <= height) STORE(to, space->results[r]);
        else NO_UNROLL for (int64_t lane = 0; lane < height - output; lane++) to[lane] = space->results[r][lane];
    }
}

/* Where a task begins. Memory is read fastest in long stretches, but only short tasks let the threads end together. So
 * each round divides half of what is left among the threads, and the last round all of it (guided scheduling). */
INLINE int64_t first_tile(int64_t task, int64_t tiles, int64_t threads) {
    int64_t round = smaller(task / threads, ROUNDS - 1), left = tiles >> round;
    int64_t divided = round < ROUNDS - 1 ? left - left / 2 : left;
    return tiles - left + divided * (task - round * threads) / threads;
}

KERNEL(multiply) {
    if (thread >= call->most_threads) return;
    const Tensor *weights = call->node->src[0];
    const Routing *routing = call->scratch;
    int64_t height = weights->ne[1], row_size = bytes_in(weights->type, weights->ne[0]);
    int64_t space_at = product_scratch(weights->type, weights->ne[0], rows_of(call->node), thread);
    Workspace *space = (Workspace *)((char *)call->scratch + space_at);
    int64_t workers = smaller(threads, call->most_threads);
    int64_t tiles_in_a_run = round_up(height, LANES) / LANES, tiles = routing->run_count * tiles_in_a_run;

    for (int64_t task; (task = take(call, ROUNDS * workers, threads)) >= 0;)
        for (int64_t tile = first_tile(task, tiles, workers), last = first_tile(task + 1, tiles, workers);
             tile < last; tile++) {
            int64_t run = tile / tiles_in_a_run, output = tile % tiles_in_a_run * LANES, end = routing->runs[run].end;
            const uint8_t *matrix =
                (const uint8_t *)call->operand + routing->runs[run].expert * round_up(height, PACKED_ROWS) * row_size;
            for (int64_t place = routing->runs[run].begin; place < end; place += BATCH)
                multiply_tile(call, matrix + output * row_size, output, place, smaller(BATCH, end - place), space);
        }
}

/* Deterministic versions of the small operators whose rounding may differ between llama.cpp builds. Each implements the
 * ggml operator of the same name.
 *
 * They are plain loops, so they need no separate reference implementation. The compiler vectorises them where that
 * gives identical results. An output may alias its input.
 */
#include "operators.h"
#include "row_maths.h"

/* ---- Sums ---- */

static float sum(const float *x, int64_t n) {
    Sums sums = {0};
    float rest = 0;
    for (int64_t i = 0; i + 16 <= n; i += 16) sums += *(const Sums *)(x + i);
    NO_UNROLL for (int64_t i = n - n % 16; i < n; i++) rest += x[i];
    return total(&sums) + rest;
}

static void scale(float *y, const float *x, int64_t n, float factor) {
    ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = x[i] * factor;
}

/* ---- Operators on rows ---- */

/* Define a kernel whose body computes each output row `y` from the `n` values of the input row `x`. */
#define ROW_KERNEL(name) \
    INLINE void name##_row(const Tensor *node, const float *x, int64_t n, float *y); \
    KERNEL(name) { \
        const Tensor *node = call->node; \
        FOR_SHARE(row, rows_of(node)) \
            name##_row(node, row_of(node->src[0], row), node->src[0]->ne[0], row_of(node, row)); \
    } \
    INLINE void name##_row(__attribute__((unused)) const Tensor *node, const float *x, int64_t n, float *y)

ROW_KERNEL(rms_norm) { scale(y, x, n, 1 / __builtin_sqrtf(dot(x, x, n) / (float)n + node->params[0].real)); }

ROW_KERNEL(norm) {
    float mean = sum(x, n) / (float)n;
    ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = x[i] - mean;
    rms_norm_row(node, y, n, y);
}

ROW_KERNEL(l2_norm) {
    float length = __builtin_sqrtf(dot(x, x, n)), least = node->params[0].real;
    scale(y, x, n, 1 / (length < least ? least : length));
}

ROW_KERNEL(scale_by) { scale(y, x, n, node->params[0].real); }

ROW_KERNEL(scale_with_bias) {
    float factor = node->params[0].real, bias = node->params[1].real;
    ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = fused(x[i], factor, bias);
}

ROW_KERNEL(sum_rows) { *y = sum(x, n); }

ROW_KERNEL(mean_rows) { *y = sum(x, n) / (float)n; }

ROW_KERNEL(soft_max) {
    scale(y, x, n, node->params[0].real);
    scale(y, y, n, softmax_weights(y, n, -INFINITY));
}

/* ---- Operators with two operands ---- */

/* Define a kernel for `left OPERATOR right`. `right` is broadcast to the shape of `left` by repetition. */
#define BINARY(name, OPERATOR) \
    KERNEL(name) { \
        const Tensor *node = call->node, *left = node->src[0], *right = node->src[1]; \
        int64_t n = node->ne[0], period = right->ne[0], step = right->nb[0] / 4; \
        FOR_SHARE(row, rows_of(node)) { \
            int64_t i1 = row % node->ne[1], i2 = row / node->ne[1] % node->ne[2]; \
            int64_t i3 = row / node->ne[1] / node->ne[2]; \
            const float *a = row_at(left, i1, i2, i3); \
            const float *b = row_at(right, i1 % right->ne[1], i2 % right->ne[2], i3 % right->ne[3]); \
            float *y = row_at(node, i1, i2, i3); \
            if (period == 1) { \
                float only = *b; \
                ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = a[i] OPERATOR only; \
            } else if (step == 1) { \
                for (int64_t at = 0; at < n; at += period) { \
                    ELEMENTWISE for (int64_t i = 0; i < period; i++) y[at + i] = a[at + i] OPERATOR b[i]; \
                } \
            } else { \
                NO_UNROLL for (int64_t i = 0; i < n; i++) y[i] = a[i] OPERATOR b[i % period * step]; \
            } \
        } \
    }

BINARY(binary_add, +)
BINARY(binary_sub, -)
BINARY(binary_mul, *)
BINARY(binary_div, /)

/* Add its expert's bias to each row. A row whose expert ID is out of range is left unchanged. */
KERNEL(add_id) {
    const Tensor *node = call->node, *biases = node->src[1], *ids = node->src[2];
    int64_t n = node->ne[0];
    FOR_SHARE(row, rows_of(node)) {
        int32_t expert = ((const int32_t *)row_at(ids, row / node->ne[1] % node->ne[2], 0, 0))[row % node->ne[1]];
        const float *x = row_of(node->src[0], row);
        float *y = row_of(node, row);
        if (expert >= 0 && expert < biases->ne[1]) {
            const float *bias = row_at(biases, expert, 0, 0);
            ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = x[i] + bias[i];
        } else {
            scale(y, x, n, 1);
        }
    }
}

/* ---- Activations ---- */

INLINE float square_of(float x) { return x * x; }
INLINE float silu_of(float x) { return x / (1 + exponential(-x)); }
INLINE float gelu_of(float x) { return x / (1 + exponential(-1.59576912f * x * fused(0.044715f * x, x, 1))); }

/* Return the natural logarithm. With x = m 2^e and m near 1, it is e ln 2 + 2 artanh((m - 1) / (m + 1)). */
NO_INLINE float log_of(float x) {
    if (!(x > 0 && x < INFINITY)) return x == 0 ? -INFINITY : x > 0 ? x : NAN;
    int is_subnormal = x < 0x1p-126f;
    uint32_t bits = bits_of(is_subnormal ? x * 0x1p23f : x);
    int32_t e = (int32_t)(bits - bits_of(0.70710678f)) >> 23;
    float m = from_bits(bits - ((uint32_t)e << 23)), z = (m - 1) / (m + 1), series = 0;
    UNROLL for (int term = 9; term > 0; term -= 2) series = fused(series, z * z, 2 / (float)term);
    return fused((float)(e - 23 * is_subnormal), 0.69314718f, series * z);
}

/* Models take only a few logarithms per token, so this loop is not vectorised. */
ROW_KERNEL(unary_log) { NO_UNROLL for (int64_t i = 0; i < n; i++) y[i] = log_of(x[i]); }

#define ACTIVATION(name, function) \
    ROW_KERNEL(name) { ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = function(x[i]); }
ACTIVATION(unary_sigmoid, sigmoid_of)
ACTIVATION(unary_silu, silu_of)
ACTIVATION(unary_gelu, gelu_of)
ACTIVATION(unary_softplus, softplus_of)
ACTIVATION(unary_tanh, hyperbolic_tangent)
ACTIVATION(unary_exp, exponential)
ACTIVATION(unary_sqr, square_of)
ACTIVATION(unary_sqrt, __builtin_sqrtf)

/* A gated linear unit takes its `gate` and `up` from two sources, or from the halves of one. */
#define GATED(name, result) \
    KERNEL(name) { \
        const Tensor *node = call->node; \
        int64_t n = node->ne[0], swapped = node->params[1].whole != 0; \
        __attribute__((unused)) float alpha = node->params[2].real, limit = node->params[3].real; \
        FOR_SHARE(row, rows_of(node)) { \
            const float *first = row_of(node->src[0], row); \
            const float *gates = node->src[1] ? first : first + n * swapped; \
            const float *ups = node->src[1] ? row_of(node->src[1], row) : first + n * !swapped; \
            float *y = row_of(node, row); \
            ELEMENTWISE for (int64_t i = 0; i < n; i++) { float gate = gates[i], up = ups[i]; y[i] = result; } \
        } \
    }

INLINE float at_most(float x, float limit) { return x > limit ? limit : x; }
INLINE float clamp(float x, float limit) { return x < -limit ? -limit : at_most(x, limit); }

GATED(reglu, gate > 0 ? gate * up : 0)
GATED(swiglu, silu_of(gate) * up)
GATED(geglu, gelu_of(gate) * up)
GATED(swiglu_clamp, silu_of(at_most(gate, limit)) * clamp(up, limit))
GATED(swiglu_oai, at_most(gate, limit) * sigmoid_of(alpha * at_most(gate, limit)) * (clamp(up, limit) + 1))

/* ---- Rotary position embeddings (RoPE) ---- */

/* Return sin(2 pi turns), using the Taylor series around the nearest half turn. */
INLINE double sine(double turns) {
    double halves = (2 * turns + 0x1.8p52) - 0x1.8p52, wholes = (halves / 2 + 0x1.8p52) - 0x1.8p52;
    double x = (turns - halves / 2) * 6.283185307179586, series = 1;
    UNROLL for (int term = 14; term > 0; term -= 2) series = 1 - series * (x * x) * (1. / (term * (term + 1)));
    return halves == 2 * wholes ? x * series : -x * series;
}

/* Fill the scratch buffer with each token's cosines, followed by its sines. Layers with the same RoPE parameters share
 * them. */
KERNEL(rope_angles) {
    const Tensor *node = call->node;
    const Frequency *frequencies = call->operand;
    const int32_t *positions = (const int32_t *)node->src[1]->data;
    int64_t pairs = node->params[1].whole / 2, tokens = node->ne[2];
    FOR_SHARE(token, tokens) {
        float *cosines = (float *)call->scratch + 2 * pairs * token, *sines = cosines + pairs;
        ELEMENTWISE for (int64_t i = 0; i < pairs; i++) {
            double turns = positions[frequencies[i].axis * tokens + token] * frequencies[i].turns;
            cosines[i] = (float)sine(turns + 0.25) * frequencies[i].magnitude;
            sines[i] = (float)sine(turns) * frequencies[i].magnitude;
        }
    }
}

/* Rotate pairs of values. Pair i consists of x[i * step] and x[i * step + apart]. */
INLINE void rotate(float *y, const float *x, const float *cosines, int64_t pairs, int64_t step, int64_t apart) {
    ELEMENTWISE for (int64_t i = 0; i < pairs; i++) {
        float first = x[i * step], second = x[i * step + apart], cos = cosines[i], sin = cosines[pairs + i];
        y[i * step] = fused(first, cos, -(second * sin));
        y[i * step + apart] = fused(first, sin, second * cos);
    }
}

/* Apply RoPE, or its inverse. Exchanging the two values of each pair reverses the direction of the rotation. */
INLINE void rotate_rows(const Call *call, int thread, int threads, int is_inverse) {
    const Tensor *node = call->node;
    int64_t pairs = node->params[1].whole / 2, offset = node->params[15].whole, neighbours = node->params[2].whole == 0;
    int64_t first = offset + is_inverse * (neighbours ? 1 : pairs), direction = is_inverse ? -1 : 1;
    FOR_SHARE(row, rows_of(node)) {
        const float *x = row_of(node->src[0], row);
        const float *cosines = (const float *)call->scratch + 2 * pairs * (row / node->ne[1] % node->ne[2]);
        float *y = row_of(node, row);
        if (x != y && 2 * pairs < node->ne[0]) scale(y, x, node->ne[0], 1);
        if (neighbours) rotate(y + first, x + first, cosines, pairs, 2, direction);
        else rotate(y + first, x + first, cosines, pairs, 1, direction * pairs);
    }
}

KERNEL(rope) { rotate_rows(call, thread, threads, 0); }
KERNEL(rope_back) { rotate_rows(call, thread, threads, 1); }

/* ---- Recurrent layers ---- */

/* Convolve the last `taps` inputs of each channel with its weights, for `count` channels starting at `first`. */
INLINE void convolve(const Tensor *node, int64_t sequence, int64_t first, int64_t count, int64_t taps) {
    const Tensor inputs = *node->src[0], weights = *node->src[1];
    for (int64_t token = 0; token < node->ne[1]; token++) {
        float *y = row_at(node, token, sequence, 0);
        for (int64_t channel = first; channel < first + count; channel++) {
            const float *x = (const float *)row_at(&inputs, channel, sequence, 0) + token;
            const float *w = row_at(&weights, channel, 0, 0);
            float result = 0;
            for (int64_t i = 0; i < taps; i++) result = fused(x[i], w[i], result);
            y[channel] = result;
        }
    }
}

KERNEL(ssm_conv) {
    enum { CHANNELS = 64, USUAL_TAPS = 4 };
    const Tensor *node = call->node;
    int64_t taps = node->src[1]->ne[0], groups = round_up(node->ne[0], CHANNELS) / CHANNELS;
    FOR_SHARE(task, groups * node->ne[2]) {
        int64_t first = task % groups * CHANNELS, count = smaller(CHANNELS, node->ne[0] - first);
        if (taps == USUAL_TAPS) convolve(node, task / groups, first, count, USUAL_TAPS);
        else convolve(node, task / groups, first, count, taps);
    }
}

/* Advance one row of a head's state by one token, and return that row's output. */
INLINE float delta_rule(float *row, const float *old, int64_t n, const float *query, const float *key, float value,
                        float decay, float beta) {
    float delta = (value - decay * dot(old, key, n)) * beta;
    ELEMENTWISE for (int64_t i = 0; i < n; i++) row[i] = fused(key[i], delta, old[i] * decay);
    return dot(row, query, n);
}

/* Apply the gated delta rule (Yang, Kautz and Hatamizadeh, 2024). The result holds all outputs, followed by all new
 * states. The rows of a state are independent, so a band of rows is run through all tokens while it is in the L1
 * cache. */
KERNEL(gated_delta_net) {
    enum { BAND = 32, USUAL_WIDTH = 128 };
    const Tensor *node = call->node, *q = node->src[0], *k = node->src[1], *v = node->src[2];
    const Tensor *gates = node->src[3], *betas = node->src[4], *states = node->src[5];
    int64_t n = v->ne[0], heads = v->ne[1], tokens = v->ne[2], sequences = v->ne[3], bands = round_up(n, BAND) / BAND;
    float shrink = 1 / __builtin_sqrtf((float)n);
    FOR_SHARE(task, bands * heads * sequences) {
        int64_t first = task % bands * BAND, last = smaller(first + BAND, n), head = task / bands % heads;
        int64_t sequence = task / bands / heads;
        const float *old = (const float *)row_at(states, 0, 0, sequence) + head * n * n;
        float *state = (float *)node->data + (sequences * tokens * heads + task / bands * n) * n;
        for (int64_t token = 0; token < tokens; token++, old = state) {
            const float *query = row_at(q, head % q->ne[1], token, sequence / (sequences / q->ne[3]));
            const float *key = row_at(k, head % k->ne[1], token, sequence / (sequences / k->ne[3]));
            const float *value = row_at(v, head, token, sequence);
            float decay = exponential(*(const float *)row_at(gates, head, token, sequence));
            float beta = *(const float *)row_at(betas, head, token, sequence);
            float *out = (float *)node->data + ((sequence * tokens + token) * heads + head) * n;
#define STEP(n) \
    for (int64_t j = first; j < last; j++) \
        out[j] = delta_rule(state + j * (n), old + j * (n), n, query, key, value[j], decay, beta) * shrink
            if (n == USUAL_WIDTH) STEP(USUAL_WIDTH); /* A constant width keeps the row in registers. */
            else STEP(n);
#undef STEP
        }
    }
}

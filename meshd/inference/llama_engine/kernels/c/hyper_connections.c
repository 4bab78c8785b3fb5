/* Hyper-connections (Zhu et al., 2024) replace a model's residual stream by several. A sublayer reads a weighted sum of
 * the streams, and its output is added to a mixture of them.
 *
 * As in operators.c, these plain loops are their own reference implementation. An output must not alias an input.
 */
#include "operators.h"
#include "row_maths.h"

/* A task covers this many columns of one token, so its part of every stream stays in the L1 cache. */
enum { COLUMNS = 512 };

INLINE const float *columns_at(const Tensor *t, int64_t first, int64_t i1, int64_t i2) {
    return (const float *)row_at(t, i1, i2, 0) + first;
}

/* y = x * factor + addends */
NO_INLINE void add_scaled(float *y, const float *x, float factor, const float *addends, int64_t n) {
    ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = fused(x[i], factor, addends[i]);
}

static const float ZEROS[COLUMNS];

/* Compute a sublayer's input (ggml's DSV4_HC_PRE). There is either a weight per stream, or a sigmoid gate per value. */
KERNEL(merge_streams) {
    const Tensor *node = call->node, *streams = node->src[0], *weights = node->src[1];
    int64_t parts = round_up(node->ne[0], COLUMNS) / COLUMNS, is_gated = node->params[1].whole;
    float scale = node->params[0].real;
    FOR_SHARE(task, parts * node->ne[1]) {
        int64_t token = task / parts, first = task % parts * COLUMNS, n = smaller(COLUMNS, node->ne[0] - first);
        float *y = (float *)row_at(node, token, 0, 0) + first;
        for (int64_t stream = 0; stream < streams->ne[1]; stream++) {
            const float *x = columns_at(streams, first, stream, token), *sums = stream ? y : ZEROS;
            if (is_gated) {
                const float *gates = columns_at(weights, first, stream, token);
                ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = fused(x[i], sigmoid_of(gates[i]) * scale, sums[i]);
            } else {
                add_scaled(y, x, *columns_at(weights, stream, token, 0) * scale, sums, n);
            }
        }
    }
}

/* Add a sublayer's weighted output to each stream (ggml's DSV4_HC_POST). If there is a `mixing` matrix, the streams are
 * first multiplied by it. */
KERNEL(update_streams) {
    const Tensor *node = call->node, *outputs = node->src[0], *streams = node->src[1], *weights = node->src[2];
    const Tensor *mixing = node->src[3];
    int64_t parts = round_up(node->ne[0], COLUMNS) / COLUMNS;
    FOR_SHARE(task, parts * node->ne[2]) {
        int64_t token = task / parts, first = task % parts * COLUMNS, n = smaller(COLUMNS, node->ne[0] - first);
        for (int64_t to = 0; to < node->ne[1]; to++) {
            float *y = (float *)row_at(node, to, token, 0) + first;
            const float *unmixed = mixing ? ZEROS : columns_at(streams, first, to, token);
            add_scaled(y, columns_at(outputs, first, token, 0), *columns_at(weights, to, token, 0), unmixed, n);
            for (int64_t from = 0; mixing && from < node->ne[1]; from++)
                add_scaled(y, columns_at(streams, first, from, token), *columns_at(mixing, to, from, token), y, n);
        }
    }
}

/* ggml computes mixing matrices only for this many streams. */
enum { STREAMS = 4 };
typedef float MixingRow __attribute__((vector_size(4 * STREAMS), aligned(4), may_alias));

INLINE float sum_of(MixingRow row) { return (row[0] + row[2]) + (row[1] + row[3]); }

/* Compute each token's mixing matrix (ggml's DSV4_HC_COMB). After a softmax of each row, the Sinkhorn-Knopp algorithm
 * normalises the columns and rows in turn, so that all their sums approach 1. */
KERNEL(stream_mixing) {
    /* The sources also hold the logits, scales and biases of the other two kernels' weights, which come first. */
    enum { SKIPPED = 2 };
    const Tensor *node = call->node;
    const MixingRow *biases = (const MixingRow *)node->src[2]->data + SKIPPED;
    float scale = ((const float *)node->src[1]->data)[SKIPPED], epsilon = node->params[0].real;
    FOR_SHARE(token, node->ne[2]) {
        const MixingRow *logits = (const MixingRow *)row_at(node->src[0], token, 0, 0) + SKIPPED;
        MixingRow *rows = row_at(node, 0, token, 0);
        NO_UNROLL for (int i = 0; i < STREAMS; i++) {
            rows[i] = logits[i] * scale + biases[i];
            float normaliser = softmax_weights((float *)(rows + i), STREAMS, -INFINITY);
            rows[i] = rows[i] * normaliser + epsilon;
        }
        for (int32_t round = 0; round < node->params[1].whole; round++) {
            for (int i = 0; round && i < STREAMS; i++) rows[i] /= sum_of(rows[i]) + epsilon;
            MixingRow column_sums = (rows[0] + rows[2]) + (rows[1] + rows[3]) + epsilon;
            for (int i = 0; i < STREAMS; i++) rows[i] /= column_sums;
        }
    }
}

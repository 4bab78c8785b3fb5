/* The scalar reference implementation of attention. It replaces attention.c in the `scalar` build. */
#include "cache_cells.h"

EXPORT int64_t attention_scratch(UNUSED int64_t queries, int64_t cells, UNUSED int64_t width) { return 4 * cells; }

static float half_score(const float *query, float scale, const uint16_t *key, int64_t width) {
    float score = 0;
    for (int64_t d = 0; d < width; d++) score = fused(query[d] * scale, half_at(key + d), score);
    return score;
}

/* Return the score of a Q8_0 key. The query is quantised to 8 bits in the same blocks, so each block's sum is exact. */
static float byte_score(const float *query, float scale, const int8_t *key, int64_t width) {
    float score = 0;
    for (int64_t d = 0; d < width; d += Q8_VALUES, key += Q8_BYTES) {
        int8_t bytes[Q8_VALUES];
        float query_scale = round_to_bytes(query + d, Q8_VALUES, bytes) * scale;
        int32_t sum = 0;
        for (int i = 0; i < Q8_VALUES; i++) sum += key[2 + i] * bytes[i];
        score = fused((float)sum, half_at(key) * query_scale, score);
    }
    return score;
}

static float value_at(int type, const int8_t *row, int64_t d) {
    if (type == F16) return half_at(row + 2 * d);
    const int8_t *block = row + d / Q8_VALUES * Q8_BYTES;
    return half_at(block) * block[2 + d % Q8_VALUES];
}

/* Scores are summed in the order of the dimensions, and values in the order of the positions. */
KERNEL(attend) {
    (void)threads;
    const Tensor *node = call->node, *q = node->src[0], *k = node->src[1], *v = node->src[2], *sinks = node->src[4];
    const AttentionPlan *plan = call->operand;
    float scale = node->params[0].real, cap = node->params[2].real, *scores = (float *)plan->scratch;
    for (int64_t i = 0; thread == 0 && i < rows_of(node); i++) {
        int64_t head = i % q->ne[2], row = i / q->ne[2], cache_head = head / (q->ne[2] / k->ne[2]);
        const float *query = row_at(q, row % q->ne[1], head, row / q->ne[1]);
        const int32_t *cells = plan->cells + plan->sees[row][0];
        int64_t count = plan->sees[row][1] - plan->sees[row][0];
        for (int64_t j = 0; j < count; j++) {
            const void *key = cell_at(k, cells[j], cache_head);
            int64_t width = k->ne[0];
            float score = k->type == F16 ? half_score(query, scale, key, width) : byte_score(query, scale, key, width);
            scores[j] = cap != 0 ? cap * hyperbolic_tangent(score / cap) : score;
        }
        float factor = softmax_weights(scores, count, sinks ? ((const float *)sinks->data)[head] : -INFINITY);
        for (int64_t d = 0; d < v->ne[0]; d++) {
            float sum = 0;
            for (int64_t j = 0; j < count; j++)
                sum = fused(scores[j], value_at(v->type, cell_at(v, cells[j], cache_head), d), sum);
            ((float *)row_of(node, i))[d] = fused(sum, factor, 0); /* Adding 0 turns -0 into 0. */
        }
    }
}

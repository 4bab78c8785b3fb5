/* The definition of attention: one number at a time. It takes the place of attention.c in the build `scalar`. */
#include "kernels.h"

EXPORT int64_t attention_scratch(int64_t queries, int64_t cells, int64_t width) { (void)queries, (void)width; return 4 * cells; }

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
            const uint16_t *key = row_at(k, cells[j], cache_head, 0);
            float score = 0;
            for (int64_t d = 0; d < k->ne[0]; d++) score = fused(query[d] * scale, half_at(key + d), score);
            scores[j] = cap != 0 ? cap * hyperbolic_tangent(score / cap) : score;
        }
        float factor = softmax_weights(scores, count, sinks ? ((const float *)sinks->data)[head] : -INFINITY);
        for (int64_t d = 0; d < v->ne[0]; d++) {
            float sum = 0;
            for (int64_t j = 0; j < count; j++) sum = fused(scores[j], half_at((const uint16_t *)row_at(v, cells[j], cache_head, 0) + d), sum);
            ((float *)row_of(node, i))[d] = fused(sum, factor, 0); /* adding 0 turns -0 into 0 */
        }
    }
}

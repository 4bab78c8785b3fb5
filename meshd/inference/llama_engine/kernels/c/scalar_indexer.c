/* The scalar reference implementation of the indexer's scores. It replaces indexer.c in the `scalar` build. */
#include "indexer.h"

EXPORT int64_t scoring_scratch(UNUSED int64_t width) { return 0; }

static float dot(const float *query, int type, const char *key, int64_t width) {
    float sum = 0;
    for (int64_t d = 0; d < width; d++) sum = fused(query[d], key_value(type, key, d), sum);
    return sum;
}

KERNEL(indexer_scores) {
    const Tensor *node = call->node, *q = node->src[0], *k = node->src[1], *masks = node->src[3];
    FOR_SHARE(row, rows_of(node)) {
        int64_t token = row % node->ne[1], stream = row / node->ne[1];
        const float *weights = row_at(node->src[2], token, 0, stream);
        const uint16_t *mask = row_at(masks, token, 0, stream % masks->ne[3]);
        for (int64_t cell = 0; cell < node->ne[0]; cell++) {
            const char *key = row_at(k, 0, key_row(k, node->src[4], cell), stream);
            float score = 0;
            for (int64_t head = 0; head < q->ne[1]; head++) {
                float product = dot(row_at(q, head, token, stream), k->type, key, k->ne[0]);
                score = fused(product > 0 ? product : 0, weights[head], score);
            }
            ((float *)row_of(node, row))[cell] = masked_score(score, half_at(mask + cell));
        }
    }
}

KERNEL(multiply_floats) {
    const Tensor *node = call->node, *k = node->src[0], *q = node->src[1];
    FOR_SHARE(row, rows_of(node)) {
        int64_t i2 = row / node->ne[1] % node->ne[2], i3 = row / node->ne[1] / node->ne[2];
        for (int64_t cell = 0; cell < node->ne[0]; cell++) {
            const char *key = row_at(k, cell, i2 / (node->ne[2] / k->ne[2]), i3 / (node->ne[3] / k->ne[3]));
            ((float *)row_of(node, row))[cell] = dot(row_of(q, row), k->type, key, k->ne[0]);
        }
    }
}

/* Assigns weight matrices to inputs in a multiplication without expert IDs. A *plane* is the `ne[1]` rows that share
 * their two outer indices. In latent attention (MLA), each head is a plane and has its own matrix. */
#pragma once
#include "kernels.h"

INLINE int64_t planes_of(const Tensor *t) { return t->ne[2] * t->ne[3]; }

/* Return the index of the matrix that multiplies a plane. If there are fewer matrices than planes along a dimension,
 * neighbouring planes share one. */
INLINE int64_t matrix_of_plane(const Tensor *node, int64_t plane) {
    const Tensor *weights = node->src[0];
    int64_t inner = plane % node->ne[2] * weights->ne[2] / node->ne[2];
    int64_t outer = plane / node->ne[2] * weights->ne[3] / node->ne[3];
    return outer * weights->ne[2] + inner;
}

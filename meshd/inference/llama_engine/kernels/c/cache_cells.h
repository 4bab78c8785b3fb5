/* Locates a cell in the keys or values of an attention node. */
#pragma once
#include "kernels.h"

/* Return the address of one head of a cell. If two caches are read as one (joined_caches.py), the first one's `extra`
 * points to the second, which holds the remaining cells. */
INLINE const void *cell_at(const Tensor *cache, int64_t cell, int64_t head) {
    return cell < cache->ne[1] ? row_at(cache, cell, head, 0) : row_at(cache->extra, cell - cache->ne[1], head, 0);
}

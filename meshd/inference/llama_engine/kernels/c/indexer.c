/* Vectorised scores of a sparse attention indexer. They match scalar_indexer.c bit for bit.
 *
 * A *strip* of keys is converted to float32 and transposed, so that each SIMD lane holds one key. It stays in the L1
 * cache while the queries of several tokens are multiplied by it. No sum crosses lanes, so a score does not depend on
 * which other keys are in the strip. Threads divide the keys, so a decode pass reads each key once.
 */
#include "indexer.h"
#include "vectors.h"

enum {
    VECTORS = 3,                /* Each query has this many accumulator vectors. */
    QUERIES = REGISTERS / 4,    /* The accumulators of this many queries fit in registers. */
    FEW_QUERIES = 4,            /* The smallest indexers have this many heads. */
    STRIP = VECTORS * LANES,
    TASK_CELLS = 1536,          /* A task covers at most this many cells, which is a multiple of every STRIP. */
    TASK_TOKENS = 32,           /* Each token of a task has one bit in `viewers`. */
    TASK_QUERIES = 512,         /* This many queries fit in the L2 cache. */
    TASKS_PER_THREAD = 8,       /* Masks make tasks unequal, so each thread needs several. */
    PREFETCH_PERIOD = 8,        /* Keys are prefetched each time this many dimensions have been multiplied. */
    CACHE_LINE = 64,
};

/* The scratch memory of one thread. */
typedef struct {
    uint32_t viewers[TASK_CELLS];             /* Bit t is set if the task's token t may attend to the cell. */
    int32_t cells[TASK_CELLS];                /* These cells are being scored. They count from the task's first. */
    const char *keys[TASK_CELLS + 2 * STRIP]; /* These point to the keys of `cells`. */
    const char **next_keys;                   /* These keys are prefetched while the current strip is multiplied. */
    int64_t prefetched, key_bytes;
    floats products[QUERIES][VECTORS];
    floats strip[][VECTORS];                  /* The first index is the dimension. */
} Workspace;

EXPORT int64_t scoring_scratch(int64_t width) {
    return round_up((int64_t)sizeof(Workspace) + 4 * STRIP * width, CACHE_LINE);
}

INLINE int64_t parts_of(int64_t count, int64_t size) { return (count + size - 1) / size; }

/* Return the number of cells per task, if each of `groups` groups of queries is multiplied by all `cells`. */
static int64_t cells_per_task(int64_t cells, int64_t groups, int threads) {
    return smaller(round_up(parts_of(cells * groups, TASKS_PER_THREAD * threads), STRIP), TASK_CELLS);
}

/* Repeat the last of `count` keys, so that the last strip is whole and has a successor to prefetch. */
INLINE void pad_keys(const char **keys, int64_t count) {
    const char *last = keys[count - 1];
    for (int j = 0; j < 2 * STRIP; j++) keys[count + j] = last;
}

/* Fill the strip with the workspace's keys, starting at `first`. They have the type and width of `k`. */
NO_INLINE void read_strip(Workspace *space, const Tensor *k, int64_t first) {
    int type = k->type;
    int64_t width = k->ne[0];
    space->next_keys = space->keys + first + STRIP;
    space->prefetched = 0;
    space->key_bytes = type == F32 ? 4 * width : head_bytes(type, width);
    NO_UNROLL for (int v = 0; v < VECTORS; v++) {
        const char *keys[LANES];
        EACH(i, LANES) keys[i] = space->keys[first + v * LANES + i];
        int64_t d = 0;
        for (; d + LANES <= width; d += LANES) {
            floats square[LANES];
            int64_t at = type == F32 ? 4 * d : head_bytes(type, d);
            if (type == F16) EACH(i, LANES) square[i] = from_halves(keys[i] + at);
            else if (type == F32) EACH(i, LANES) square[i] = LOAD(floats, keys[i] + at);
            else EACH(i, LANES) {
                ints codes = (ints)(from_bytes(keys[i] + at + 2 + d % Q8_VALUES) << 24) >> 24;
                square[i] = to_floats(codes) * splat_half(keys[i] + at);
            }
            transpose(square);
            EACH(i, LANES) space->strip[d + i][v] = square[i];
        }
        NO_UNROLL for (; d < width; d++)
            NO_UNROLL for (int i = 0; i < LANES; i++) ((float *)&space->strip[d][v])[i] = key_value(type, keys[i], d);
    }
}

/* Prefetch up to `count` more keys. Requesting a whole strip at once would stall the CPU until most had arrived. */
INLINE void prefetch_keys(Workspace *space, int count) {
    NO_UNROLL for (int64_t left = smaller(count, STRIP - space->prefetched); left; left--) {
        const char *key = space->next_keys[space->prefetched++];
        NO_UNROLL for (int64_t at = 0; at < space->key_bytes; at += CACHE_LINE) __builtin_prefetch(key + at, 0, 2);
    }
}

/* Stop the compiler from loading the next query early. With 16 registers, that would spill an accumulator. */
INLINE void finish_before_next_load(UNUSED const floats sums[VECTORS]) {
#ifdef __AVX2__
    if (REGISTERS == 16) __asm__ volatile("" : : "v"(sums[0]), "v"(sums[1]), "v"(sums[2]) : "memory");
#endif
}

INLINE void multiply_queries(Workspace *space, const Tensor *q, const char *first, int64_t count, int n) {
    const float *queries[QUERIES];
    floats sums[QUERIES][VECTORS];
    EACH(r, n) queries[r] = (const float *)(first + smaller(r, count - 1) * q->nb[1]);
    EACH(r, n) EACH(v, VECTORS) sums[r][v] = (floats){0};
    for (int64_t d = 0, width = q->ne[0]; d < width;) {
        prefetch_keys(space, n < QUERIES ? 3 : 1); /* Fewer queries finish a strip sooner. */
        int64_t end = space->prefetched < STRIP ? smaller(d + PREFETCH_PERIOD, width) : width;
        NO_UNROLL for (; d < end; d++) {
            floats keys[VECTORS];
            EACH(v, VECTORS) keys[v] = space->strip[d][v];
            EACH(r, n) {
                EACH(v, VECTORS) sums[r][v] = fused_lanes(splat(queries[r][d]), keys[v], sums[r][v]);
                finish_before_next_load(sums[r]);
            }
        }
    }
    EACH(r, n) EACH(v, VECTORS) space->products[r][v] = sums[r][v];
}

/* Set `products` to the dot products of the strip's keys with `count` rows of `q`, which start at `first`. */
NO_INLINE void multiply_strip(Workspace *space, const Tensor *q, const char *first, int64_t count) {
    if (QUERIES > FEW_QUERIES && count > FEW_QUERIES) multiply_queries(space, q, first, count, QUERIES);
    else multiply_queries(space, q, first, count, FEW_QUERIES);
}

/* ---- The lightning indexer ---- */

/* A task scores `cells` consecutive cells for `tokens` consecutive tokens. */
typedef struct {
    int64_t stream, first_token, tokens, first_cell, cells;
    const char *masks; /* This and `scores` point to the data of the task's first cell and token. */
    char *scores;
} Task;

/* Write the scores of the task's token `t` for the strip's `cells`. */
NO_INLINE void score_strip(Workspace *space, const Tensor *node, const Task *task, int t, const int32_t *cells, int count) {
    const Tensor *q = node->src[0];
    const float *weights = row_at(node->src[2], task->first_token + t, 0, task->stream);
    floats sums[VECTORS] = {{0}};
    for (int64_t head = 0; head < q->ne[1]; head += QUERIES) {
        int64_t heads = smaller(QUERIES, q->ne[1] - head);
        multiply_strip(space, q, row_at(q, head, task->first_token + t, task->stream), heads);
        NO_UNROLL for (int r = 0; r < heads; r++) EACH(v, VECTORS) {
            floats product = space->products[r][v];
            sums[v] = fused_lanes((floats)((ints)product & (product > 0)), splat(weights[head + r]), sums[v]);
        }
    }
    const uint16_t *mask = (const uint16_t *)(task->masks + t * node->src[3]->nb[1]);
    float *scores = (float *)(task->scores + t * node->nb[1]);
    int is_consecutive = count == STRIP && cells[STRIP - 1] - cells[0] == STRIP - 1;
    if (is_consecutive) {
        EACH(v, VECTORS) { /* This is `masked_score` for all lanes. */
            floats sum = sums[v] + from_halves(mask + cells[0] + v * LANES);
            ints is_kept = sum > -INFINITY;
            STORE(scores + cells[0] + v * LANES, (floats)(((ints)sum & is_kept) | ((ints)splat(-INFINITY) & ~is_kept)));
        }
        return;
    }
    EACH(v, VECTORS) space->products[0][v] = sums[v];
    NO_UNROLL for (int j = 0; j < count; j++)
        scores[cells[j]] = masked_score(((const float *)space->products)[j], splat_half(mask + cells[j])[0]);
}

/* Fill `viewers` from the task's masks, and set all its scores to -INFINITY. */
NO_INLINE void read_masks(Workspace *space, const Tensor *node, const Task *task) {
    int64_t cells = task->cells;
    for (int t = 0; t < task->tokens; t++) {
        const uint16_t *mask = (const uint16_t *)(task->masks + t * node->src[3]->nb[1]);
        float *scores = (float *)(task->scores + t * node->nb[1]);
        uint32_t own = 1u << t;
        ELEMENTWISE for (int64_t j = 0; j < cells; j++) {
            space->viewers[j] = (space->viewers[j] & (own - 1)) | (mask[j] != MASKED_HALF ? own : 0);
            scores[j] = -INFINITY;
        }
    }
}

/* Score the cells that the task's token `last` may attend to, but none of its later tokens. Under a causal mask these
 * are the cells of one session, so no token is multiplied by another session's keys, however the cells interleave. */
NO_INLINE void score_session(Workspace *space, const Tensor *node, const Task *task, int last) {
    const Tensor *k = node->src[1], *rows = node->src[4];
    int64_t first = task->first_cell, cells = task->cells, count = 0;
    uint32_t viewers = 0;
    ELEMENTWISE for (int64_t j = 0; j < cells; j++) viewers |= space->viewers[j] >> last == 1 ? space->viewers[j] : 0;
    if (!viewers) return;
    NO_UNROLL for (int32_t j = 0; j < cells; j++) {
        space->cells[count] = j;
        count += space->viewers[j] >> last == 1;
    }
    const char *keys = row_at(k, 0, 0, task->stream);
    NO_UNROLL for (int64_t j = 0; j < count; j++)
        space->keys[j] = keys + key_row(k, rows, first + space->cells[j]) * k->nb[2];
    pad_keys(space->keys, count);
    for (int64_t at = 0; at < count; at += STRIP) {
        read_strip(space, k, at);
        for (uint32_t left = viewers; left; left &= left - 1)
            score_strip(space, node, task, __builtin_ctz(left), space->cells + at, (int)smaller(STRIP, count - at));
    }
}

KERNEL(indexer_scores) {
    if (thread >= call->most_threads) return;
    const Tensor *node = call->node, *q = node->src[0], *masks = node->src[3];
    Workspace *space = (Workspace *)((char *)call->scratch + thread * scoring_scratch(q->ne[0]));
    int64_t tokens = smaller(parts_of(TASK_QUERIES, q->ne[1]), TASK_TOKENS), groups = parts_of(node->ne[1], tokens);
    int64_t cells = cells_per_task(node->ne[0], groups, threads), ranges = parts_of(node->ne[0], cells);
    for (int64_t i; (i = take(call, groups * ranges * node->ne[3], threads)) >= 0;) {
        int64_t token = i % groups * tokens, cell = i / groups % ranges * cells, stream = i / groups / ranges;
        Task task = {
            .stream = stream,
            .first_token = token,
            .tokens = smaller(tokens, node->ne[1] - token),
            .first_cell = cell,
            .cells = smaller(cells, node->ne[0] - cell),
            .masks = (const char *)row_at(masks, token, 0, stream % masks->ne[3]) + 2 * cell,
            .scores = (char *)row_at(node, token, 0, stream) + 4 * cell,
        };
        read_masks(space, node, &task);
        for (int last = 0; last < task.tokens; last++) score_session(space, node, &task, last);
    }
}

/* ---- Products of two computed tensors ---- */

INLINE void store_products(float *to, const floats *products, int64_t count) {
    if (count >= STRIP) EACH(v, VECTORS) STORE(to + v * LANES, products[v]);
    else NO_UNROLL for (int j = 0; j < count; j++) to[j] = ((const float *)products)[j];
}

KERNEL(multiply_floats) {
    if (thread >= call->most_threads) return;
    const Tensor *node = call->node, *k = node->src[0], *q = node->src[1];
    Workspace *space = (Workspace *)((char *)call->scratch + thread * scoring_scratch(q->ne[0]));
    int64_t planes = node->ne[2] * node->ne[3];
    int64_t cells = cells_per_task(node->ne[0], planes, threads), ranges = parts_of(node->ne[0], cells);
    for (int64_t i; (i = take(call, ranges * planes, threads)) >= 0;) {
        int64_t first = i % ranges * cells, count = smaller(cells, node->ne[0] - first);
        int64_t i2 = i / ranges % node->ne[2], i3 = i / ranges / node->ne[2];
        const char *keys = row_at(k, first, i2 / (node->ne[2] / k->ne[2]), i3 / (node->ne[3] / k->ne[3]));
        NO_UNROLL for (int32_t j = 0; j < count; j++) space->keys[j] = keys + j * k->nb[1];
        pad_keys(space->keys, count);
        for (int64_t at = 0; at < count; at += STRIP) {
            read_strip(space, k, at);
            for (int64_t row = 0; row < node->ne[1]; row++) {
                if (row % QUERIES == 0) multiply_strip(space, q, row_at(q, row, i2, i3), node->ne[1] - row);
                float *results = row_at(node, row, i2, i3);
                store_products(results + first + at, space->products[row % QUERIES], count - at);
            }
        }
    }
}

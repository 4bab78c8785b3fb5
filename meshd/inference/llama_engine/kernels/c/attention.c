/* Attention over a cache of float16 keys and values. It gives the bits of scalar_attention.c quickly.
 *
 * A task is several queries of one session and one head of the cache, so each key and value is read once for all of them. Keys are
 * transposed, so that a lane is a position. For values a lane is a dimension. No sum crosses lanes, and a cell that a query does
 * not see has the weight 0, which changes no sum. So a row of a prompt has the bits that it would have as a row of an answer.
 */
#include "vectors.h"

enum {
    QUERIES = 4,              /* that `accumulate` takes at once */
    VECTORS = REGISTERS / 8,  /* and its vectors for each */
    STRIP = VECTORS * LANES,  /* positions, or dimensions */
    WIDEST_STRIP = 64,
};

/* c[:n, :STRIP] += a[:n, :depth] @ b[:depth, :STRIP], summed in order. If `fresh`, c is taken as 0. */
typedef struct { float *data; int64_t stride; } Matrix;

INLINE void accumulate_rows(Matrix c, Matrix a, Matrix b, int64_t depth, int fresh, int n) {
    floats sums[QUERIES][VECTORS];
    UNROLL for (int r = 0; r < n; r++)
        UNROLL for (int v = 0; v < VECTORS; v++) sums[r][v] = fresh ? (floats){0} : LOAD(floats, c.data + r * c.stride + v * LANES);
    UNROLL_TWICE for (int64_t k = 0; k < depth; k++)
        UNROLL for (int r = 0; r < n; r++)
            UNROLL for (int v = 0; v < VECTORS; v++)
                sums[r][v] = fused_lanes(splat(a.data[r * a.stride + k]), LOAD(floats, b.data + k * b.stride + v * LANES), sums[r][v]);
    UNROLL for (int r = 0; r < n; r++)
        UNROLL for (int v = 0; v < VECTORS; v++) STORE(c.data + r * c.stride + v * LANES, sums[r][v]);
}

INLINE Matrix from(Matrix m, int64_t row, int64_t column) { return (Matrix){m.data + row * m.stride + column, m.stride}; }

static void accumulate(Matrix c, Matrix a, Matrix b, int64_t depth, int fresh, int64_t rows) {
    int64_t r = 0;
    for (; r + QUERIES <= rows; r += QUERIES) accumulate_rows(from(c, r, 0), from(a, r, 0), b, depth, fresh, QUERIES);
    if (rows - r == 3) accumulate_rows(from(c, r, 0), from(a, r, 0), b, depth, fresh, 3);
    if (rows - r == 2) accumulate_rows(from(c, r, 0), from(a, r, 0), b, depth, fresh, 2);
    if (rows - r == 1) accumulate_rows(from(c, r, 0), from(a, r, 0), b, depth, fresh, 1);
}

/* The keys or the values of one head, for the `count` cells of a task. */
typedef struct { const char *data; int64_t stride, width; const int32_t *cells; int64_t count; } Cache;

/* Beyond the last cell, that one repeats. */
INLINE const char *cell(const Cache *cache, int64_t index) { return cache->data + cache->cells[smaller(index, cache->count - 1)] * cache->stride; }

INLINE void prefetch(const Cache *cache, int64_t index) {
    const char *later = cell(cache, index + 4096 / (2 * cache->width) + LANES);
    for (int64_t at = 0; at < 2 * cache->width; at += 64) __builtin_prefetch(later + at);
}

/* strip[dimension, position], for STRIP positions from `first` on. */
static void read_keys(const Cache *keys, int64_t first, float *strip) {
    for (int v = 0; v < VECTORS; v++) {
        const char *rows[LANES];
        for (int lane = 0; lane < LANES; lane++) {
            rows[lane] = cell(keys, first + v * LANES + lane);
            prefetch(keys, first + v * LANES + lane);
        }
        for (int64_t d = 0; d < keys->width; d += LANES) {
            floats square[LANES];
            UNROLL for (int i = 0; i < LANES; i++) square[i] = from_halves(rows[i] + 2 * d);
            transpose(square);
            UNROLL for (int i = 0; i < LANES; i++) STORE(strip + (d + i) * STRIP + v * LANES, square[i]);
        }
    }
}

/* strip[position, dimension], for `count` positions from `first` on. Further dimensions are 0. */
static void read_values(const Cache *values, int64_t first, int64_t count, Matrix strip) {
    for (int64_t i = 0; i < count; i++) {
        const char *row = cell(values, first + i);
        prefetch(values, first + i);
        for (int64_t d = 0; d < values->width; d += LANES) STORE(strip.data + i * strip.stride + d, from_halves(row + 2 * d));
        for (int64_t d = values->width; d < round_up(values->width, STRIP); d += LANES) STORE(strip.data + i * strip.stride + d, (floats){0});
    }
}

/* Rows whose distance is a power of two would compete for the same few places in the processor's cache. */
INLINE int64_t stride_for(int64_t columns) { return round_up(columns, WIDEST_STRIP) + 16; }

EXPORT int64_t attention_scratch(int64_t queries, int64_t cells, int64_t width) {
    return 4 * (round_up(queries, 16) + (queries + WIDEST_STRIP) * stride_for(width) + queries * stride_for(cells));
}

static void attend_task(const Tensor *node, const AttentionPlan *plan, const int32_t task[2], int64_t cache_head, float *scratch) {
    const Tensor *q = node->src[0], *k = node->src[1], *v = node->src[2], *sinks = node->src[4];
    float scale = node->params[0].real, cap = node->params[2].real;
    int64_t group = q->ne[2] / k->ne[2], queries = task[1] - task[0];
#define ROW(i) ((task[0] + (i)) / group)
#define HEAD(i) (cache_head * group + (task[0] + (i)) % group)

    int64_t begin = INT32_MAX, end = 0;
    for (int64_t row = ROW(0); row <= ROW(queries - 1); row++) {
        begin = smaller(begin, plan->sees[row][0]);
        end = larger(end, plan->sees[row][1]);
    }
    Cache keys = {row_at(k, 0, cache_head, 0), k->nb[1], k->ne[0], plan->cells + begin, end - begin};
    Cache values = {row_at(v, 0, cache_head, 0), v->nb[1], v->ne[0], keys.cells, keys.count};

    float *factors = scratch;
    Matrix vectors = {factors + round_up(queries, 16), stride_for(larger(keys.width, values.width))}; /* queries, later results */
    Matrix strip = from(vectors, queries, 0);
    Matrix scores = {from(strip, WIDEST_STRIP, 0).data, stride_for(keys.count)};

    for (int64_t i = 0; i < queries; i++) {
        const float *query = row_at(q, ROW(i) % q->ne[1], HEAD(i), ROW(i) / q->ne[1]);
        ELEMENTWISE for (int64_t d = 0; d < keys.width; d++) vectors.data[i * vectors.stride + d] = query[d] * scale;
    }
    for (int64_t first = 0; first < keys.count; first += STRIP) {
        read_keys(&keys, first, strip.data);
        accumulate(from(scores, 0, first), vectors, (Matrix){strip.data, STRIP}, keys.width, 1, queries);
    }

    for (int64_t i = 0; i < queries; i++) {
        float *own = from(scores, i, 0).data;
        const int32_t *sees = plan->sees[ROW(i)];
        int64_t padded = round_up(keys.count, STRIP);
        if (cap != 0) for (int64_t j = 0; j < padded; j++) own[j] = cap * hyperbolic_tangent(own[j] / cap);
        for (int64_t j = 0; j < sees[0] - begin; j++) own[j] = -INFINITY;
        for (int64_t j = sees[1] - begin; j < padded; j++) own[j] = -INFINITY;
        factors[i] = softmax_weights(own, padded, sinks ? ((const float *)sinks->data)[HEAD(i)] : -INFINITY);
    }

    for (int64_t first = 0; first == 0 || first < values.count; first += STRIP) {
        int64_t count = smaller(STRIP, values.count - first);
        read_values(&values, first, count, strip);
        for (int64_t d = 0; d < values.width; d += STRIP)
            accumulate(from(vectors, 0, d), from(scores, 0, first), from(strip, 0, d), count, first == 0, queries);
    }
    for (int64_t i = 0; i < queries; i++) {
        float *result = row_at(node, HEAD(i), ROW(i) % node->ne[2], ROW(i) / node->ne[2]);
        ELEMENTWISE for (int64_t d = 0; d < values.width; d++) result[d] = fused(vectors.data[i * vectors.stride + d], factors[i], 0);
    }
#undef ROW
#undef HEAD
}

KERNEL(attend) {
    const AttentionPlan *plan = call->operand;
    if (thread >= call->most_threads) return;
    float *scratch = (float *)(plan->scratch + thread * plan->scratch_size);
    int64_t count = plan->task_count * call->node->src[1]->ne[2];
    for (int64_t task; (task = take(call, count, threads)) >= 0;)
        attend_task(call->node, plan, plan->tasks[task % plan->task_count], task / plan->task_count, scratch);
}

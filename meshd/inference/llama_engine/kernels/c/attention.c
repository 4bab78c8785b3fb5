/* Vectorised attention over an F16 or Q8_0 KV cache. It matches scalar_attention.c bit for bit.
 *
 * A task is several queries that share a session and a KV head, so each key and value is read once for all of them.
 * Keys are transposed, so that each SIMD lane holds one position. For values, each lane holds one dimension. No float
 * sum crosses lanes, and a masked cell has weight 0, which changes no sum. A token therefore gets identical results in
 * prefill and in decode.
 *
 * Queries, scores and results have one row per query, and are stored in consecutive *panels* of PANEL columns. All
 * strides are therefore constants, and the scores of a long context are written once and read once, sequentially.
 */
#include "attention_task.h"
#include "cache_cells.h"
#include "dots.h"

enum {
    AHEAD_BYTES = 4096,      /* Keys are prefetched this far ahead. */
    SPAN_AHEAD = 2 * PANEL,  /* A span's values are prefetched this many dimensions ahead. */
    /* With this many queries, a multiplication lasts long enough to prefetch the next one's cache rows. */
    MANY_QUERIES = 3 * QUERIES + 1,
    PADDING = 4 * PANEL,     /* These extra cells at the end allow whole panels and prefetching. */
};

typedef int8_t lane_bytes __attribute__((vector_size(LANES)));

/* One block of a query, quantised to 8 bits. `start` cancels the offset that BYTE_BIAS adds to its dot product. */
typedef struct { int8_t bytes[Q8_VALUES]; float scale; int32_t start; } QueryBlock;

/* A block of STRIP keys. A lane has four bytes of one key. */
typedef struct { words fours[Q8_VALUES / 4][VECTORS]; uint16_t scales[VECTORS][LANES]; } KeyBlock;

EXPORT int64_t attention_scratch(int64_t queries, int64_t cells, int64_t width) {
    int64_t positions = round_up(cells, PANEL), dimensions = round_up(width, PANEL);
    int64_t numbers = queries * (dimensions + positions) + STRIP * larger(dimensions, SPAN_CELLS);
    return round_up(queries * (int64_t)sizeof(Softmax), 64) + 4 * numbers + 8 * (positions + PADDING);
}

void place_task(Task *task, char *scratch) {
    int64_t dimensions = round_up(larger(task->node->src[1]->ne[0], task->node->src[2]->ne[0]), PANEL);
    task->softmax = (Softmax *)scratch;
    task->vectors = (float *)(scratch + round_up(task->queries * (int64_t)sizeof(Softmax), 64));
    task->strip = task->vectors + task->queries * dimensions;
    task->scores = (float *)task->strip + STRIP * larger(dimensions, SPAN_CELLS);
    task->rows = (void *)(task->scores + task->queries * round_up(task->cells, PANEL));
}

/* Point the task's rows at one KV head of a cache. The padding rows repeat the last cell. */
static void locate(const Task *task, const Tensor *cache, int64_t head, const int32_t *cells) {
    const char *data = row_at(cache, 0, head, 0), **rows = task->rows;
    int64_t count = task->cells;
    uint64_t stride = (uint32_t)cache->nb[1];
    if (cache->extra) NO_UNROLL for (int64_t j = 0; j < count; j++) rows[j] = cell_at(cache, cells[j], head);
    else ELEMENTWISE for (int64_t j = 0; j < count; j++) rows[j] = data + (uint32_t)cells[j] * stride;
    const char *last = count ? rows[count - 1] : data;
    for (int64_t j = 0; j < PADDING; j++) rows[count + j] = last;
}

/* ---- Float matrix multiplication ---- */

INLINE void prefetch_row(const char *from) { EACH(line, 2) __builtin_prefetch(from + 64 * line, 0, 2); }

INLINE void accumulate_rows(float *c, const float *a, const floats *b, int64_t depth, int fresh, Prefetch *next, int n) {
    floats sums[QUERIES][VECTORS];
    EACH(r, n) EACH(v, VECTORS) sums[r][v] = (floats){0};
    if (!fresh) EACH(r, n) EACH(v, VECTORS) sums[r][v] = LOAD(floats, c + r * PANEL + v * LANES);
    NO_UNROLL for (const float *end = a + depth; a < end; a += 4, b += 4 * VECTORS) {
        if (next->rows < next->end) prefetch_row(*next->rows++ + next->offset);
        EACH(k, 4) EACH(r, n) EACH(v, VECTORS)
            sums[r][v] = fused_lanes(splat(a[r * PANEL + k]), b[k * VECTORS + v], sums[r][v]);
    }
    EACH(r, n) EACH(v, VECTORS) STORE(c + r * PANEL + v * LANES, sums[r][v]);
}

/* Compute c[:rows, :STRIP] += a[:rows, :depth] @ b[:depth, :STRIP], summing in order. `depth` is a multiple of four. If
 * `fresh` is set, c starts from 0. Each step also advances `prefetch` by one row. */
NO_INLINE void accumulate(float *c, const float *a, const floats *b, int64_t depth, int fresh, int64_t rows,
                      Prefetch *prefetch) {
    Prefetch next = *prefetch;
    for (int64_t n; rows > 0; rows -= n, c += n * PANEL, a += n * PANEL) {
        n = rows == QUERIES || rows > 2 * FEW_QUERIES ? QUERIES : smaller(rows, FEW_QUERIES);
        if (n == QUERIES) accumulate_rows(c, a, b, depth, fresh, &next, QUERIES);
        if (n == 4) accumulate_rows(c, a, b, depth, fresh, &next, 4);
        if (n == 3) accumulate_rows(c, a, b, depth, fresh, &next, 3);
        if (n == 2) accumulate_rows(c, a, b, depth, fresh, &next, 2);
        if (n == 1) accumulate_rows(c, a, b, depth, fresh, &next, 1);
    }
    prefetch->rows = next.rows;
}

/* ---- Keys ---- */

static void read_query(const Task *task, int type, int64_t i, const float *query, int64_t width, float scale) {
    if (type == F16) {
        for (int64_t d = 0; d < width; d += LANES)
            STORE(at(task, task->vectors, i, d), LOAD(floats, query + d) * scale);
        return;
    }
    QueryBlock *block = (QueryBlock *)task->vectors + i;
    for (int64_t d = 0; d < width; d += Q8_VALUES, block += task->queries) {
        block->scale = round_to_bytes(query + d, Q8_VALUES, block->bytes) * scale;
        block->start = 0;
        for (int j = 0; j < Q8_VALUES; j++) block->start -= BYTE_BIAS * block->bytes[j];
    }
}

/* Fill `strip` with the dimensions [begin, end) of STRIP F16 keys, as [dimension, position]. Prefetch the keys `ahead`
 * cells later, unless that is 0. */
INLINE void transpose_keys(const char **keys, int64_t begin, int64_t end, int64_t ahead, floats *strip) {
    NO_UNROLL for (int v = 0; v < VECTORS; v++, keys += LANES) {
        const char *rows[LANES];
        EACH(i, LANES) rows[i] = keys[i];
        for (int64_t d = begin; d < end; d += LANES) {
            floats square[LANES];
            if (ahead && d % 32 == 0) EACH(i, LANES) __builtin_prefetch(keys[ahead + i] + 2 * d);
            EACH(i, LANES) square[i] = from_halves(rows[i] + 2 * d);
            transpose(square);
            EACH(i, LANES) strip[(d - begin + i) * VECTORS + v] = square[i];
        }
    }
}

/* Compute the scores of STRIP F16 keys, starting at cell `first`. A few queries are limited by memory, so they read
 * whole keys and prefetch those `ahead` cells later. Many queries take a panel at a time, which stays in L1. */
NO_INLINE void score_halves(const Task *task, int64_t first, int64_t width, int64_t ahead) {
    const char **keys = task->rows + first;
    int has_many = task->queries >= MANY_QUERIES;
    floats *strip = task->strip;
    if (!has_many) transpose_keys(keys, 0, width, ahead, strip);
    for (int64_t d = 0; d < width; d += PANEL) {
        int64_t depth = smaller(PANEL, width - d);
        if (has_many) transpose_keys(keys, d, d + depth, 0, strip);
        Prefetch next = {keys + STRIP, keys + STRIP + has_many * STRIP, 2 * d};
        float *scores = at(task, task->scores, 0, first), *queries = at(task, task->vectors, 0, d);
        accumulate(scores, queries, has_many ? strip : strip + d * VECTORS, depth, d == 0, task->queries, &next);
    }
}

INLINE void read_key_block(const char **rows, int64_t offset, int64_t ahead, KeyBlock *keys) {
    NO_UNROLL for (int v = 0; v < VECTORS; v++, rows += LANES) {
        const char *blocks[LANES];
        EACH(i, LANES) blocks[i] = rows[i] + offset;
        EACH(i, LANES) __builtin_prefetch(rows[ahead + i] + offset);
        /* `volatile` stops the compiler from using shuffles. */
        EACH(i, LANES) *(volatile uint16_t *)&keys->scales[v][i] = LOAD(uint16_t, blocks[i]);
        EACH(half, 2) {
            words fours[4];
            four_columns(blocks, 2 + 16 * half, fours);
            EACH(k, 4) keys->fours[4 * half + k][v] = fours[k] ^ BYTE_BIAS * 0x01010101u;
        }
    }
}

/* Add one block's contribution to the scores of `n` queries. */
INLINE void score_block(float *scores, const QueryBlock *queries, const KeyBlock *keys, int fresh, int n) {
    const Summing summing = summing_for(8, Q8_VALUES);
    const int dots = dots_in(summing);
    ints sums[FEW_QUERIES][VECTORS];
    if (fresh) EACH(r, n) EACH(v, VECTORS) STORE(scores + r * PANEL + v * LANES, (floats){0});
    EACH(r, n) EACH(v, VECTORS) sums[r][v] = (ints){0} + (BYTE_BIAS != 0 ? queries[r].start : 0);
    UNROLL_TWICE for (int k = 0; k < Q8_VALUES / 4; k += dots)
        EACH(r, n) EACH(v, VECTORS) {
            ints part = {0};
            EACH(i, dots) part = dot(part, keys->fours[k + i][v], queries[r].bytes, k + i, summing);
            sums[r][v] = add_part(sums[r][v], part, scale_in((words){0} + 1, 0, summing), summing);
        }
    floats scales[VECTORS];
    EACH(v, VECTORS) scales[v] = from_halves(keys->scales[v]);
    EACH(r, n) EACH(v, VECTORS) {
        float *own = scores + r * PANEL + v * LANES;
        STORE(own, fused_lanes(to_floats(sums[r][v]), scales[v] * queries[r].scale, LOAD(floats, own)));
    }
}

/* Compute scores like `score_halves`, but for Q8_0 keys. */
NO_INLINE void score_bytes(const Task *task, int64_t first, int64_t width, int64_t ahead) {
    const QueryBlock *queries = (const QueryBlock *)task->vectors;
    KeyBlock *keys = task->strip;
    for (int64_t block = 0; block < width / Q8_VALUES; block++) {
        read_key_block(task->rows + first, block * Q8_BYTES, ahead, keys);
        float *scores = at(task, task->scores, 0, first);
        for (int64_t left = task->queries, n; left > 0; left -= n, scores += n * PANEL, queries += n) {
            n = left >= FEW_QUERIES ? FEW_QUERIES : smaller(left, 2);
            if (n == 4) score_block(scores, queries, keys, block == 0, 4);
            if (n == 2) score_block(scores, queries, keys, block == 0, 2);
            if (n == 1) score_block(scores, queries, keys, block == 0, 1);
        }
    }
}

/* ---- Softmax: `softmax_weights`, a panel at a time ---- */

/* Apply soft-capping and the attention mask to the scores of the panel at `first`, and track their maximum. */
NO_INLINE void finish_scores(const Task *task, int64_t first, float cap) {
    float *own = at(task, task->scores, 0, first);
    for (Softmax *softmax = task->softmax, *end = softmax + task->queries; softmax < end; softmax++, own += PANEL) {
        if (cap != 0) ELEMENTWISE for (int j = 0; j < PANEL; j++) own[j] = cap * hyperbolic_tangent(own[j] / cap);
        if (first < softmax->begin || first + PANEL > softmax->end) {
            int32_t from = (int32_t)(softmax->begin - first), to = (int32_t)(softmax->end - first);
            ELEMENTWISE for (int j = 0; j < PANEL; j++) own[j] = j >= from && j < to ? own[j] : -INFINITY;
        }
        floats tops = softmax->tops;
        EACH(v, PANEL / LANES) tops = higher_lanes(tops, LOAD(floats, own + v * LANES));
        softmax->tops = tops;
    }
}

/* Apply `exponential` to four vectors of non-positive values. They are interleaved to hide instruction latency. */
INLINE void exponentials(floats x[4]) {
    static const float terms[] = {1.f / 120, 1.f / 24, 1.f / 6, 0.5f, 1, 1};
    floats rest[4], series[4], power[4];
    EACH(v, 4) {
        floats clamped = higher_lanes(splat(-69), x[v]);
        floats rounded = fused_lanes(clamped, splat(1.44269504f), splat(ROUNDER));
        floats n = rounded - ROUNDER;
        rest[v] = fused_lanes(n, splat(2.12194440e-4f), fused_lanes(n, splat(-0.693359375f), clamped));
        power[v] = (floats)(((words)rounded + 127) << 23 & (words)(x[v] >= -69));
        series[v] = splat(1.f / 720);
    }
    EACH(term, 6) EACH(v, 4) series[v] = fused_lanes(rest[v], series[v], splat(terms[term]));
    EACH(v, 4) x[v] = series[v] * power[v];
}

/* Store the unnormalised softmax weights of the panel at `first` of `scores` in the task's own scores, which may be the
 * same memory, and accumulate their sum. */
NO_INLINE void weigh(const Task *task, const float *scores, int64_t first) {
    const float *given = scores + first * task->queries;
    float *own = at(task, task->scores, 0, first);
    int64_t queries = task->queries;
    for (Softmax *softmax = task->softmax, *end = softmax + queries; softmax < end; softmax++)
        NO_UNROLL for (int j = 0; j < PANEL; j += 4 * LANES, own += 4 * LANES, given += 4 * LANES) {
            floats x[4];
            words units[4];
            EACH(line, LANES / 4) __builtin_prefetch(given + queries * PANEL + 16 * line, 0, 2);
            EACH(v, 4) x[v] = LOAD(floats, given + v * LANES) - softmax->top;
            exponentials(x);
            EACH(v, 4) STORE(own + v * LANES, x[v]);
            EACH(v, 4) units[v] = (words)__builtin_convertvector(x[v] * 0x1p30f, ints);
            EACH(v, 2) {
                longs pairs = (longs)(units[v] + units[v + 2]);
                softmax->sums += (pairs & 0xffffffff) + (pairs >> 32);
            }
        }
}

/* Return the factor that normalises a query's softmax weights. */
INLINE float factor_of(const Softmax *softmax) {
    float sunk = exponential(softmax->sink - softmax->top);
    int64_t sum = sunk > 0 ? (int32_t)(sunk * 0x1p30f) : 0;
    EACH(lane, LANES / 2) sum += (int64_t)softmax->sums[lane];
    return sum ? 0x1p30f / (float)sum : 0;
}

/* ---- Values ---- */

/* Load `count` vectors of the value in `rows[0]`, starting at dimension `d` and within one block. */
INLINE void read_value(int type, const char **rows, uint64_t d, int count, floats *out) {
    const char *block = rows[0] + head_bytes(type, d);
    floats scale = splat_half(block);
    EACH(v, count)
        if (type == F16) out[v] = from_halves(block + 2 * v * LANES);
        else {
            ints whole = __builtin_convertvector(LOAD(lane_bytes, block + 2 + d % Q8_VALUES + v * LANES), ints);
            out[v] = to_floats(whole) * scale;
        }
}

INLINE void convert_rows(int type, const char **rows, int64_t count, int64_t d, int64_t width, floats *strip,
                         Prefetch now) {
    NO_UNROLL for (int64_t j = 0; j < count; j++) {
        if (now.rows + j < now.end) prefetch_row(now.rows[j] + now.offset);
        EACH(part, STRIP / 16) {
            floats *out = strip + j * VECTORS + part * 16 / LANES;
            read_value(type, rows + j, smaller(d + 16 * part, width - 16), 16 / LANES, out);
        }
    }
}

/* Fill the strip with `count` values as [position, dimension], padded by repeating the last dimensions. Prefetch those
 * rows of `next` that the following multiplication is too short for. */
NO_INLINE void convert_strip(const Task *task, int64_t first, int64_t count, int64_t d, Prefetch *next) {
    const Tensor *v = task->node->src[2];
    int64_t steps = round_up(task->queries, QUERIES) / QUERIES * (count / 4);
    Prefetch now = {next->rows, next->rows + larger(next->end - next->rows - steps, 0), next->offset};
    next->rows = now.end;
    if (v->type == F16) convert_rows(F16, task->rows + first, count, d, v->ne[0], task->strip, now);
    else convert_rows(Q8_0, task->rows + first, count, d, v->ne[0], task->strip, now);
}

/* Return what the strip at dimension `d` prefetches of `count` values. The strips of a panel share the rows. */
INLINE Prefetch values_to_prefetch(const Task *task, int64_t first, uint64_t count, uint64_t d) {
    const char **rows = task->rows + first + d % PANEL * count / PANEL;
    return (Prefetch){rows, rows + STRIP * count / PANEL, head_bytes(task->node->src[2]->type, d - d % PANEL)};
}

/* Accumulate the values for many queries, converting them to floats only once. */
static void add_for_many(const Task *task, int64_t first, int64_t count, int64_t width) {
    const float *weights = at(task, task->scores, 0, first);
    for (int64_t d = 0; d < width; d += STRIP) {
        Prefetch next = values_to_prefetch(task, first + PANEL, PANEL, d);
        convert_strip(task, first, count, d, &next);
        accumulate(at(task, task->vectors, 0, d), weights, task->strip, count, 0, task->queries, &next);
    }
}

/* Accumulate the values for the `n` queries of a decode step directly from the cache, a block or half a block at a
 * time. */
INLINE void add_for_few(const Task *task, int type, int64_t first, int64_t count, int64_t width, int n) {
    const int vectors = (n * Q8_VALUES / LANES <= REGISTERS / 2 ? Q8_VALUES : Q8_VALUES / 2) / LANES;
    const char **rows = task->rows + first;
    const float *weights = at(task, task->scores, 0, first);
    for (int64_t d = 0; d < width; d += vectors * LANES) {
        float *results = at(task, task->vectors, 0, d);
        floats sums[FEW_QUERIES][Q8_VALUES / LANES], value[Q8_VALUES / LANES];
        EACH(r, n) EACH(v, vectors) sums[r][v] = LOAD(floats, results + r * PANEL + v * LANES);
        UNROLL_TWICE for (int64_t j = 0; j < count; j++) {
            __builtin_prefetch(rows[j + PANEL] + head_bytes(type, d), 0, 2);
            read_value(type, rows + j, d, vectors, value);
            EACH(r, n) EACH(v, vectors) sums[r][v] = fused_lanes(splat(weights[r * PANEL + j]), value[v], sums[r][v]);
        }
        EACH(r, n) EACH(v, vectors) STORE(results + r * PANEL + v * LANES, sums[r][v]);
    }
}

/* Add the weighted values of the panel at `first` to the results. */
INLINE void add_values(const Task *task, int type, int64_t first, int64_t width) {
    int64_t count = smaller(PANEL, round_up(task->cells - first, 4));
    if (task->queries > FEW_QUERIES || width % Q8_VALUES) add_for_many(task, first, count, width);
    else if (task->queries == 4) add_for_few(task, type, first, count, width, 4);
    else if (task->queries == 3) add_for_few(task, type, first, count, width, 3);
    else if (task->queries == 2) add_for_few(task, type, first, count, width, 2);
    else add_for_few(task, type, first, count, width, 1);
}

NO_INLINE void add_halves(const Task *task, int64_t first, int64_t width) { add_values(task, F16, first, width); }
NO_INLINE void add_bytes(const Task *task, int64_t first, int64_t width) { add_values(task, Q8_0, first, width); }

/* ---- Spans of values ---- */

void weigh_span(const Task *task, const float *scores) {
    const Tensor *v = task->node->src[2];
    locate(task, v, task->head, task->plan->cells + task->begin);
    int64_t bytes = head_bytes(v->type, smaller(v->ne[0], SPAN_AHEAD));
    for (int64_t first = 0; first < task->cells; first += PANEL) {
        NO_UNROLL for (int64_t j = first; j < first + PANEL; j++)
            NO_UNROLL for (int64_t offset = 0; offset < bytes; offset += 128) prefetch_row(task->rows[j] + offset);
        weigh(task, scores, first);
    }
}

Prefetch convert_values(const Task *task, int64_t d) {
    Prefetch next = values_to_prefetch(task, 0, d + SPAN_AHEAD < task->node->ne[0] ? task->cells : 0, d + SPAN_AHEAD);
    convert_strip(task, 0, round_up(task->cells, 4), d, &next);
    return next;
}

void add_converted(const Task *task, float *sums, int64_t query, int64_t count, int fresh, Prefetch *next) {
    for (int64_t first = 0; first < larger(task->cells, 1); first += PANEL) {
        const floats *values = (const floats *)task->strip + first * VECTORS;
        int64_t depth = smaller(PANEL, round_up(task->cells - first, 4));
        accumulate(sums, at(task, task->scores, query, first), values, depth, fresh && first == 0, count, next);
    }
}

/* ---- Tasks ---- */

/* The row and the attention head of a query. */
typedef struct { int32_t row, head; } Query;

INLINE Query query_of(const Task *task, int64_t i) {
    int32_t group = (int32_t)task->node->src[0]->ne[2] / (int32_t)task->node->src[1]->ne[2];
    int32_t number = (int32_t)(task->first_query + i);
    return (Query){number / group, (int32_t)task->head * group + number % group};
}

Task task_of(const Tensor *node, const AttentionPlan *plan, const int32_t queries[2], int64_t head, char *scratch) {
    Task task = {node, plan, head, queries[0], queries[1] - queries[0], .begin = INT32_MAX};
    int64_t end = 0;
    NO_UNROLL for (int64_t row = query_of(&task, 0).row; row <= query_of(&task, task.queries - 1).row; row++) {
        task.begin = smaller(task.begin, plan->sees[row][0]);
        end = larger(end, plan->sees[row][1]);
    }
    task.cells = end - task.begin;
    place_task(&task, scratch);
    return task;
}

void score_keys(const Task *task) {
    const Tensor *node = task->node, *q = node->src[0], *k = node->src[1], *sinks = node->src[4];
    int32_t rows = (int32_t)q->ne[1];
    for (int64_t i = 0; i < task->queries; i++) {
        Query query = query_of(task, i);
        const int32_t *sees = task->plan->sees[query.row];
        float sink = sinks ? ((const float *)sinks->data)[query.head] : -INFINITY;
        task->softmax[i] = (Softmax){splat(-INFINITY), {0}, 0, sink, sees[0] - task->begin, sees[1] - task->begin};
        const float *vector = row_at(q, query.row % rows, query.head, query.row / rows);
        read_query(task, k->type, i, vector, k->ne[0], node->params[0].real);
    }
    locate(task, k, task->head, task->plan->cells + task->begin);
    int64_t ahead = AHEAD_BYTES / head_bytes(k->type, k->ne[0]) + LANES;
    for (int64_t first = 0; first < task->cells; first += PANEL) {
        for (int64_t j = first; j < smaller(first + PANEL, task->cells); j += STRIP)
            (k->type == F16 ? score_halves : score_bytes)(task, j, k->ne[0], ahead);
        finish_scores(task, first, node->params[2].real);
    }
}

void sum_values(const Task *task) {
    for (int64_t i = 0; i < task->queries; i++) start_sums(task->softmax + i, top_of(task->softmax + i));
    const Tensor *v = task->node->src[2];
    locate(task, v, task->head, task->plan->cells + task->begin);
    int64_t results = task->queries * round_up(v->ne[0], PANEL);
    for (int64_t i = 0; i < results; i += LANES) STORE(task->vectors + i, (floats){0});
    for (int64_t first = 0; first < task->cells; first += PANEL) {
        weigh(task, task->scores, first);
        (v->type == F16 ? add_halves : add_bytes)(task, first, v->ne[0]);
    }
}

void write_results(const Task *given) {
    const Task task = *given; /* The compiler knows that the stores below cannot change a copy. */
    int32_t rows = (int32_t)task.node->src[0]->ne[1];
    for (int64_t i = 0, width = task.node->ne[0]; i < task.queries; i++) {
        Query query = query_of(&task, i);
        float *result = row_at(task.node, query.head, query.row % rows, query.row / rows);
        floats factor = splat(factor_of(task.softmax + i));
        for (int64_t d = 0; d < width; d += LANES)
            STORE(result + d, fused_lanes(LOAD(floats, at(&task, task.vectors, i, d)), factor, (floats){0}));
    }
}

void attend_task(const Task *task) {
    score_keys(task);
    sum_values(task);
    write_results(task);
}

/* Kernels that rank the values of a row: top-k, argsort and max pooling.
 *
 * Ranking is stable: among equal values, the first wins. For an indexer's scores that is the earliest token, because
 * the KV pool keeps each session's cells in position order. Nothing rounds, so every algorithm gives the same results.
 */
#include "indexer.h"

enum {
    SHORT_ROW = 96,  /* Up to this length, comparing all pairs with SIMD is as fast as a radix sort. */
    BUCKETS = 256,   /* The radix sort uses one byte per round. */
    BLOCK = 32,      /* This many values are compared with the bound at once. */
};

typedef struct { const float *values; int32_t length, flip; } Row;

/* Return the sort key of a value. Higher keys come first, so `flip` has all bits set for ascending order. */
INLINE int32_t key_at(Row row, int64_t i) { return ordered(row.values[i]) ^ row.flip; }

EXPORT int64_t ranking_scratch(int64_t length) { return length > SHORT_ROW ? round_up(8 * length, 64) : 0; }

/* Rank each value by counting those that sort before it. */
NO_INLINE void rank_by_counting(Row row, int32_t *indices, int32_t wanted) {
    for (int32_t i = 0; i < row.length; i++) {
        int32_t own = key_at(row, i), place = 0;
        for (int32_t j = 0; j < row.length; j++) place += j < i ? key_at(row, j) >= own : key_at(row, j) > own;
        if (place < wanted) indices[place] = i;
    }
}

/* Return a key that at least `wanted` of the row's keys reach, and usually under 1.5 times as many.
 *
 * The row is folded into about 2 * wanted columns, and bisection finds the highest key that `wanted` of the columns'
 * maxima reach. The number of columns is odd, so that the cells of sessions that take turns spread over them. */
NO_INLINE int32_t lower_bound(Row row, int32_t wanted, int32_t *maxima) {
    int64_t columns = smaller(2 * (int64_t)wanted + 129, row.length);
    for (int64_t at = 0; at < row.length; at += columns) {
        int64_t count = smaller(columns, row.length - at);
        ELEMENTWISE for (int64_t j = 0; j < count; j++) {
            int32_t key = key_at(row, at + j), most = maxima[j];
            maxima[j] = at && most > key ? most : key;
        }
    }
    int32_t bound = INT32_MIN;
    NO_UNROLL for (int64_t step = INT64_C(1) << 31; step; step /= 2) {
        int32_t raised = (int32_t)(bound + step), reaching = 0;
        ELEMENTWISE for (int64_t j = 0; j < columns; j++) reaching += maxima[j] >= raised;
        if (reaching >= wanted) bound = raised;
        if (reaching == wanted) break;
    }
    return bound;
}

/* List in order the indices whose keys reach `bound`, and return their number. Once `wanted` are listed, a key that
 * only equals the bound cannot win and is skipped. */
NO_INLINE int32_t list_candidates(Row row, int32_t wanted, int32_t bound, int32_t *indices) {
    int32_t count = 0, at = 0;
    for (; at <= row.length - BLOCK; at += BLOCK) {
        int32_t least = bound + (count >= wanted && bound < INT32_MAX);
        uint32_t hits = 0;
        ELEMENTWISE for (int j = 0; j < BLOCK; j++) hits |= (uint32_t)(key_at(row, at + j) >= least) << j;
        for (; hits; hits &= hits - 1) indices[count++] = at + __builtin_ctz(hits);
    }
    NO_UNROLL for (; at < row.length; at++)
        if (key_at(row, at) >= bound) indices[count++] = at;
    return count;
}

INLINE uint8_t bucket_of(Row row, int32_t i, int shift) { return (uint8_t)((key_at(row, i) ^ INT32_MAX) >> shift); }

/* Sort indices stably by one byte of their keys, and write the first `wanted` of them to `sorted`. */
NO_INLINE void sort_by_byte(Row row, int shift, const int32_t *indices, int32_t count, int32_t *sorted, int32_t wanted) {
    int32_t places[BUCKETS];
    ELEMENTWISE for (int bucket = 0; bucket < BUCKETS; bucket++) places[bucket] = 0;
    NO_UNROLL for (int32_t i = 0; i < count; i++) places[bucket_of(row, indices[i], shift)]++;
    NO_UNROLL for (int32_t bucket = 0, total = 0; bucket < BUCKETS; bucket++) {
        int32_t size = places[bucket];
        places[bucket] = total;
        total += size;
    }
    NO_UNROLL for (int32_t i = 0; i < count; i++) {
        int32_t index = indices[i], place = places[bucket_of(row, index, shift)]++;
        if (place < wanted) sorted[place] = index;
    }
}

/* Rank a row in linear time: discard most values that cannot win, and radix-sort the others. */
static void rank_by_sorting(Row row, int32_t *indices, int32_t wanted, int32_t *scratch) {
    int32_t bound = wanted < row.length ? lower_bound(row, wanted, scratch) : INT32_MIN;
    int32_t count = list_candidates(row, wanted, bound, scratch), *other = scratch + count;
    sort_by_byte(row, 0, scratch, count, other, count);
    sort_by_byte(row, 8, other, count, scratch, count);
    sort_by_byte(row, 16, scratch, count, other, count);
    sort_by_byte(row, 24, other, count, indices, wanted);
}

NO_INLINE void rank_rows(const Call *call, int thread, int threads, int descending) {
    const Tensor *node = call->node, *values = node->src[0];
    int32_t length = (int32_t)values->ne[0], wanted = (int32_t)node->ne[0];
    threads = (int)smaller(smaller(threads, call->most_threads), rows_of(node));
    if (thread >= threads) return;
    int64_t offset = thread * ranking_scratch(length);
    FOR_SHARE(i, rows_of(node)) {
        Row row = {row_of(values, i), length, descending ? 0 : -1};
        if (length <= SHORT_ROW) rank_by_counting(row, row_of(node, i), wanted);
        else rank_by_sorting(row, row_of(node, i), wanted, (int32_t *)((char *)call->scratch + offset));
    }
}

KERNEL(argsort) { rank_rows(call, thread, threads, call->node->params[0].whole); }
KERNEL(top_k) { rank_rows(call, thread, threads, 1); }

/* Write the maximum of each block of consecutive values. As in ggml, it is at least the lowest finite float. */
KERNEL(max_pool) {
    const Tensor *node = call->node;
    int64_t size = node->params[1].whole, blocks = node->ne[0], count = blocks * rows_of(node);
    int64_t at = count * thread / threads, end = count * (thread + 1) / threads;
    while (at < end) { /* A thread's share may begin and end within a row. */
        const float *x = row_of(node->src[0], at / blocks);
        float *y = row_of(node, at / blocks);
        for (int64_t block = at % blocks; block < blocks && at < end; block++, at++)
            y[block] = maximum(x + block * size, size, -__FLT_MAX__);
    }
}

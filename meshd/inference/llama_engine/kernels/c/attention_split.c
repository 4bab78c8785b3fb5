/* Runs attention on all threads, and splits long tasks by position so that each key and each value is read once.
 *
 * The scores of a span of keys depend on no other span, and their maximum is the same in any order. The weighted values
 * must be summed in position order, so they are pipelined. A thread computes the weights of its span and converts its
 * values independently. It then adds them to the shared sums one *tile* (a few queries times STRIP dimensions) at a
 * time, each as soon as the previous span has left that tile. Dividing the values by dimension would need no waiting,
 * but a head of 128 dimensions is only four cache lines, and so would occupy only four threads.
 *
 * Spans are claimed in order and wait only for earlier ones, so there is no deadlock with any number of threads. On a
 * busy device the awaited thread may not be running. Waiting is therefore bounded: the threads then abandon the
 * pipeline, and the last one to return adds what is missing.
 */
#include "attention_split.h"
#include "attention_task.h"

enum {
    STRIP_TILES = 15, /* A strip has at most this many tiles, so that the counters fit in a task's `strip`. */
    DELAY_STEPS = 8,  /* A waiting thread takes this many steps between polls. */
    STEP_COST = 16 * LANES, /* A step takes as long as about this many multiply-adds. */
};

/* The number of cells that a tile's sums include. Each counter has its own cache line. */
typedef struct { int64_t cells, padding[7]; } Progress;

/* The state of one thread during a call. */
typedef struct {
    const Tensor *node;
    const AttentionPlan *plan;
    SplitPlan *shared;
    char *scratch;
    int64_t patience;
} Worker;

/* Wait until `counter` reaches `target`, and return 0 if the pipeline is abandoned first. */
NO_INLINE int wait_for(Worker *worker, const int64_t *counter, int64_t target) {
    int64_t *is_abandoned = &worker->shared->is_abandoned;
    while (__atomic_load_n(counter, __ATOMIC_ACQUIRE) < target) {
        if (worker->patience <= 0) __atomic_store_n(is_abandoned, 1, __ATOMIC_RELAXED);
        if (__atomic_load_n(is_abandoned, __ATOMIC_RELAXED)) return 0;
        /* Unlike a pause instruction, dependent additions take about the same time on every CPU. */
        for (volatile float step = 0; step < (float)DELAY_STEPS; step += 1) {}
        worker->patience -= DELAY_STEPS * STEP_COST;
    }
    return 1;
}

INLINE int includes(const Progress *progress, const CellSpan *span) {
    return __atomic_load_n(&progress->cells, __ATOMIC_ACQUIRE) > span->first;
}

INLINE void publish(Progress *progress, const CellSpan *span) {
    __atomic_store_n(&progress->cells, span->end, __ATOMIC_RELEASE);
}

INLINE int64_t tile_queries(int64_t queries) {
    return queries <= 2 * FEW_QUERIES ? FEW_QUERIES : round_up(queries, QUERIES * STRIP_TILES) / STRIP_TILES;
}

/* Return the number of tiles. Their counters follow counter 0, which belongs to the sums of the softmax weights. */
INLINE int64_t tile_count(int64_t queries, int64_t width) {
    int64_t height = tile_queries(queries);
    return round_up(queries, height) / height * (round_up(width, STRIP) / STRIP);
}

/* Raise a shared maximum, which is encoded so that unsigned integers sort like the scores. */
INLINE void raise_top(uint32_t *top, float score) {
    uint32_t own = (uint32_t)ordered(score) ^ 0x80000000u, seen = __atomic_load_n(top, __ATOMIC_RELAXED);
    while (seen < own && !__atomic_compare_exchange_n(top, &seen, own, 1, __ATOMIC_RELAXED, __ATOMIC_RELAXED)) {}
}

INLINE float decode_top(uint32_t top) { return from_bits((uint32_t)mirror_negative((int32_t)(top ^ 0x80000000u))); }

/* Describe a span's split as `whole` and the span as `part`. Return 0 if the span lies beyond the split's cells. */
NO_INLINE int open_span(const Worker *worker, const CellSpan *span, Task *whole, Task *part) {
    const Split *split = worker->shared->splits + span->split;
    *whole = task_of(worker->node, worker->plan, split->queries, split->head, split->scratch);
    if (span->first > 0 && span->first >= whole->cells) return 0;
    *part = *whole;
    part->begin += span->first;
    part->cells = smaller(span->end, whole->cells) - span->first;
    place_task(part, worker->scratch);
    return 1;
}

static void score_span(const Worker *worker, const CellSpan *span) {
    Task whole, part;
    if (!open_span(worker, span, &whole, &part)) return;
    part.scores = at(&whole, whole.scores, 0, span->first);
    score_keys(&part);
    uint32_t *tops = worker->shared->splits[span->split].tops;
    NO_UNROLL for (int64_t i = 0; i < part.queries; i++) raise_top(tops + i, top_of(part.softmax + i));
    if (span->first > 0) return;
    Progress *progress = whole.strip;
    NO_UNROLL for (int64_t i = tile_count(whole.queries, worker->node->ne[0]); i >= 0; i--) progress[i].cells = 0;
    NO_UNROLL for (int64_t i = 0; i < whole.queries; i++) whole.softmax[i] = part.softmax[i];
}

/* Add a span's weighted values to each tile that lacks them, and return 0 if the pipeline is abandoned first. */
static int add_tiles(Worker *worker, const CellSpan *span, const Task *whole, const Task *part) {
    Progress *progress = (Progress *)whole->strip + 1;
    int64_t height = tile_queries(part->queries);
    for (int64_t d = 0; d < worker->node->ne[0]; d += STRIP) {
        Prefetch next = convert_values(part, d);
        for (int64_t query = 0; query < part->queries; query += height, progress++) {
            if (!wait_for(worker, &progress->cells, span->first)) return 0;
            if (includes(progress, span)) continue;
            float *sums = at(whole, whole->vectors, query, d);
            add_converted(part, sums, query, smaller(height, part->queries - query), span->first == 0, &next);
            publish(progress, span);
        }
    }
    return 1;
}

/* Add whatever the shared sums lack of a span. The last span of a split also writes the results. */
static void add_span(Worker *worker, const CellSpan *span) {
    SplitPlan *shared = worker->shared;
    Task whole, part;
    if (!open_span(worker, span, &whole, &part)) return;
    if (!wait_for(worker, &shared->scored_spans, shared->key_span_count)) return;
    Progress *progress = whole.strip;
    if (includes(progress + tile_count(whole.queries, worker->node->ne[0]), span)) return;

    uint32_t *tops = shared->splits[span->split].tops;
    NO_UNROLL for (int64_t i = 0; i < part.queries; i++) start_sums(part.softmax + i, decode_top(tops[i]));
    weigh_span(&part, at(&whole, whole.scores, 0, span->first));
    if (!wait_for(worker, &progress->cells, span->first)) return;
    if (!includes(progress, span)) {
        NO_UNROLL for (int64_t i = 0; i < part.queries; i++) whole.softmax[i].sums += part.softmax[i].sums;
        publish(progress, span);
    }
    if (!add_tiles(worker, span, &whole, &part) || span->end < whole.cells) return;
    NO_UNROLL for (int64_t i = 0; i < part.queries; i++) {
        whole.softmax[i].top = part.softmax[i].top;
        tops[i] = 0;
    }
    write_results(&whole);
}

/* Complete an abandoned pipeline and reset the plan. Only the last thread of a call does this. */
static void finish_call(Worker *worker) {
    SplitPlan *shared = worker->shared;
    if (shared->is_abandoned)
        for (int64_t i = 0; i < shared->value_span_count; i++) add_span(worker, shared->value_spans + i);
    shared->scored_spans = 0;
    shared->finished_threads = 0;
    shared->is_abandoned = 0;
}

/* Point `part` at the span of a task that starts at the cell `first`, and compute its scores. */
NO_INLINE void score_tile(const Task *task, int64_t first, Task *part) {
    part->begin = task->begin + first;
    part->cells = smaller(SPAN_CELLS, task->cells - first);
    score_keys(part);
}

/* Compute a task in `size` bytes of scratch memory. If its scores do not fit, those of the later cells are computed
 * twice: once for their maximum, and once for the weights. */
NO_INLINE void attend_within(const Task *task, char *scratch, int64_t size) {
    int64_t width = larger(task->node->src[1]->ne[0], task->node->src[2]->ne[0]), queries = task->queries;
    if (attention_scratch(queries, task->cells, width) <= size) {
        attend_task(task);
        return;
    }
    int64_t span_bytes = attention_scratch(queries, SPAN_CELLS, width);
    int64_t empty_bytes = attention_scratch(queries, 0, width);
    Task kept = *task, part = *task;
    kept.cells = 0;
    for (int64_t used = span_bytes + empty_bytes; (used += span_bytes - empty_bytes) <= size;) kept.cells += SPAN_CELLS;
    part.cells = SPAN_CELLS;
    place_task(&part, scratch);
    place_task(&kept, scratch + span_bytes);

    score_keys(&kept);
    for (int64_t first = kept.cells; first < task->cells; first += SPAN_CELLS) {
        score_tile(task, first, &part);
        NO_UNROLL for (int64_t i = 0; i < queries; i++)
            kept.softmax[i].tops = higher_lanes(kept.softmax[i].tops, part.softmax[i].tops);
    }
    sum_values(&kept);
    for (int64_t first = kept.cells; first < task->cells; first += SPAN_CELLS) {
        score_tile(task, first, &part);
        NO_UNROLL for (int64_t i = 0; i < queries; i++) start_sums(part.softmax + i, kept.softmax[i].top);
        weigh_span(&part, part.scores);
        NO_UNROLL for (int64_t i = 0; i < queries; i++) kept.softmax[i].sums += part.softmax[i].sums;
        for (int64_t d = 0; d < task->node->ne[0]; d += STRIP) {
            Prefetch next = convert_values(&part, d);
            add_converted(&part, at(&kept, kept.vectors, 0, d), 0, queries, 0, &next);
        }
    }
    write_results(&kept);
}

/* Whole tasks run between the keys and the values of the splits, where threads would otherwise wait. */
KERNEL(attend) {
    if (thread >= call->most_threads) return;
    const AttentionPlan *plan = call->operand;
    SplitPlan none = {0}, *shared = call->scratch ? call->scratch : &none;
    int64_t running = smaller(threads, call->most_threads);
    /* Fewer threads may run than were planned for. If the splits divide evenly among them, no sharing is needed. */
    if (shared->equal_splits > 0 && shared->equal_splits % running == 0) {
        for (int64_t i = thread; i < shared->equal_splits; i += running) {
            const Split *split = shared->splits + i;
            Task task = task_of(call->node, plan, split->queries, split->head, split->scratch);
            attend_task(&task);
        }
        shared = &none;
    }
    Worker worker = {call->node, plan, shared, plan->scratch + thread * plan->scratch_size, shared->patience};
    int64_t first_task = shared->key_span_count;
    int64_t first_values = first_task + plan->task_count * call->node->src[1]->ne[2];
    for (int64_t job; (job = take(call, first_values + shared->value_span_count, threads)) >= 0;) {
        if (job < first_task) {
            score_span(&worker, shared->key_spans + job);
            __atomic_fetch_add(&shared->scored_spans, 1, __ATOMIC_RELEASE);
        } else if (job < first_values) {
            const int32_t *queries = plan->tasks[(job - first_task) % plan->task_count];
            Task task = task_of(call->node, plan, queries, (job - first_task) / plan->task_count, worker.scratch);
            attend_within(&task, worker.scratch, plan->scratch_size);
        } else if (!__atomic_load_n(&shared->is_abandoned, __ATOMIC_RELAXED)) {
            add_span(&worker, shared->value_spans + (job - first_values));
        }
    }
    if (shared->key_span_count == 0) return;
    int64_t finished = __atomic_add_fetch(&shared->finished_threads, 1, __ATOMIC_ACQ_REL);
    if (finished == running) finish_call(&worker);
}

/* The steps of one attention task, which attention.c implements and attention_split.c distributes among threads. */
#pragma once
#include "vectors.h"

enum {
    PANEL = 64,              /* A panel covers this many positions or dimensions. */
    QUERIES = 6,             /* The float accumulators of this many queries fit in registers. */
    FEW_QUERIES = 4,         /* This many fit if registers are also needed to decode the cache's type. */
    VECTORS = REGISTERS / 8, /* Each query has this many accumulator vectors. */
    STRIP = VECTORS * LANES,
    SPAN_CELLS = 256,        /* A span of values has at most this many cells. */
};

typedef uint64_t longs __attribute__((vector_size(4 * LANES)));

/* The softmax state of one query, which attends to the task's cells [begin, end). The lanes are reduced after the last
 * panel. */
typedef struct { floats tops; longs sums; float top, sink; int64_t begin, end; } Softmax;

typedef struct {
    const Tensor *node;
    const AttentionPlan *plan;
    int64_t head;                 /* This is the index of the KV head. */
    int64_t first_query, queries;
    int64_t begin, cells;         /* The task covers `cells` entries of the plan's cell list, starting at `begin`. */
    Softmax *softmax;
    float *vectors;               /* This holds the queries, and later the results. */
    float *scores;
    void *strip;                  /* This holds the keys or values being processed. */
    const char **rows;            /* These point to each cell's key, and later to its value. */
} Task;

/* Cache rows to prefetch during a matrix multiplication: two cache lines at `offset` of each of [rows, end). */
typedef struct { const char **rows, **end; int64_t offset; } Prefetch;

/* &panels[query, column] */
INLINE float *at(const Task *task, float *panels, int64_t query, uint64_t column) {
    return panels + (column / PANEL * task->queries + query) * PANEL + column % PANEL;
}

/* Return the highest of a query's scores and its sink. */
INLINE float top_of(const Softmax *softmax) { return maximum((const float *)&softmax->tops, LANES, softmax->sink); }

/* Prepare to sum the softmax weights of a query whose highest score is `top`. */
INLINE void start_sums(Softmax *softmax, float top) {
    softmax->top = top == -INFINITY ? 0 : top;
    softmax->sums = (longs){0};
}

/* Return the bytes of scratch memory that hold all scores of a task. */
EXPORT int64_t attention_scratch(int64_t queries, int64_t cells, int64_t width);
/* Return the task for the queries [begin, end) of a KV head, without touching `scratch`. */
Task task_of(const Tensor *node, const AttentionPlan *plan, const int32_t queries[2], int64_t head, char *scratch);
/* Point a task's buffers into `scratch`. */
void place_task(Task *task, char *scratch);
/* Compute a whole task on this thread. */
void attend_task(const Task *task);

/* Initialise the softmax states, and compute the scores. */
void score_keys(const Task *task);
/* Turn the scores into softmax weights, and sum the weighted values. */
void sum_values(const Task *task);
/* Compute a span's softmax weights from `scores`, and locate its values. */
void weigh_span(const Task *task, const float *scores);
/* Convert STRIP dimensions of a span's values to floats, starting at dimension `d`. Return what to read next. */
Prefetch convert_values(const Task *task, int64_t d);
/* Add the converted values to the `sums` of `count` queries, starting at `query`. `fresh` sums start from 0. */
void add_converted(const Task *task, float *sums, int64_t query, int64_t count, int fresh, Prefetch *next);
/* Normalise the sums and store them in the node. */
void write_results(const Task *task);

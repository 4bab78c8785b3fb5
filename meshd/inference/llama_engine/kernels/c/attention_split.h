/* The plan for attention tasks that all threads share, mirrored in attention_work.py. `attend` takes it as the call's
 * `scratch`, which may be NULL. */
#pragma once
#include "kernels.h"

enum { MOST_SPLIT_QUERIES = 128 };

/* The queries [begin, end) of one KV head. `scratch` has the size that `attention_scratch` gives for all its cells. */
typedef struct {
    int32_t queries[2];
    int64_t head;
    char *scratch;
    uint32_t tops[MOST_SPLIT_QUERIES]; /* These encode each query's highest score, and are 0 between calls. */
} Split;

/* The cells [first, end) of a split. `first` is a multiple of 64, and cells beyond the split's last are ignored. */
typedef struct { int32_t split, first, end; } CellSpan;

typedef struct {
    Split *splits;
    const CellSpan *key_spans, *value_spans; /* Each list covers every split's cells once, in ascending order. */
    int64_t key_span_count, value_span_count;
    int64_t equal_splits; /* This is the number of splits if they all have the same size, and otherwise 0. */
    int64_t patience; /* In all, a thread waits for about the duration of this many multiply-adds. */
    int64_t scored_spans, finished_threads, is_abandoned; /* These are 0 between calls. */
} SplitPlan;

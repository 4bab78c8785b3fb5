/* The interface of selection.c. */
#pragma once
#include "indexer.h"

/* The operand of `list_cells`, mirrored by `_Selection` in sparse_attention.py. */
typedef struct {
    int32_t *cells, (*sees)[2];      /* These are the arrays of an `AttentionPlan`. */
    int64_t capacity;                /* Each row owns this many entries of `cells`. */
    int64_t column_step, slice_step; /* Column c of the mask's slice s is cell c * column_step + s * slice_step. */
} Selection;

KERNEL(list_cells);

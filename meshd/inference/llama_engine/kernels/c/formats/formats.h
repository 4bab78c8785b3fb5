/* The list of all weight types. `FORMATS(X)` expands to `X(NAME, ggml type ID)` for each type, whose `Format` is
 * NAME_FORMAT. Only one source file per build includes this header. */
#pragma once
#include "floats.h"
#include "grids.h"
#include "k_quants.h"
#include "small_blocks.h"
#include "ternary.h"

#define FORMATS(X) FLOAT_FORMATS(X) SMALL_BLOCK_FORMATS(X) K_FORMATS(X) GRID_FORMATS(X) TERNARY_FORMATS(X)

const Format *format_of(int type) {
#define BY_NUMBER(NAME, NUMBER) [NUMBER] = &NAME##_FORMAT,
    static const Format *const formats[MOST_TYPES] = {FORMATS(BY_NUMBER)};
    return formats[type];
}

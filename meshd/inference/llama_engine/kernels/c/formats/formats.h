/* All types of weights. `FORMATS(X)` is `X(NAME, ggml's number)` for each, whose `Format` is NAME_FORMAT.
 * One file of a build includes this. */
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

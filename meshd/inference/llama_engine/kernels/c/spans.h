/* The inner loops of products.c. They multiply a *span*, 256 weights from each row of a panel, by the input rows.
 *
 * LANES weight rows form a *tile*, whose bytes are interleaved so that each SIMD lane computes one output. No sum
 * crosses lanes, so the vector width does not affect the result. TILES tiles form a *panel*, in which their blocks are
 * interleaved. A span is unpacked into a form common to all weight types, and then multiplied by all input rows. For
 * the few rows of a decode step and its draft tokens, unpacking and multiplication are fused.
 */
#pragma once
#include "formats/format.h"

enum {
    TILES = 2,
    PANEL = TILES * LANES,
    ROWS = REGISTERS == 16 ? 3 : 4, /* A panel's accumulators fit in registers for this many input rows. */
    FEW_ROWS = 4,                   /* A single tile's accumulators fit for this many. */
    GROUPS = SPAN / GROUP,
    AHEAD_BYTES = 8192, /* Weights are prefetched this far ahead. */
    TO_L2 = 2,          /* This argument of `__builtin_prefetch` selects the second-level cache. */
};

/* ---- Inputs ---- */

/* A span of one input row, quantised to 8 bits. Minimums and biases are constant within a part (a sub-block), so they
 * multiply the sum of the part's inputs. */
typedef struct {
    int8_t bytes[SPAN];
    float scales[GROUPS];
    union {
        int16_t sums[16];       /* Each part's sum is stored at `sum_place`. */
        int32_t unbias[GROUPS]; /* Small blocks with parts of 32 store -bias * sum. */
        float totals[GROUPS];   /* If such blocks have minimums, they store the plain sum. */
    };
} Input;

/* Return the index of a part's sum. In each set of four parts the even ones come first, to match `byte_pairs`. */
INLINE int64_t sum_place(int64_t part) { return (part & ~3) | (part & 1) << 1 | (part & 2) >> 1; }

/* Return the sum of 16 or 32 signed bytes. Compilers do not vectorise the plain loop. The bytes are offset by 128, so
 * that four partial sums can share a 64-bit word, and the multiplication adds those four. */
INLINE int16_t sum_of(const int8_t *bytes, int n) {
    typedef uint64_t Sixteen __attribute__((vector_size(16)));
    const uint64_t fields = 0x0001000100010001;
    Sixteen sums = {0};
    for (int i = 0; i < n; i += 16) {
        Sixteen offset = LOAD(Sixteen, bytes + i) ^ 0x8080 * fields;
        sums += (offset & 0xff * fields) + (offset >> 8 & 0xff * fields);
    }
    return (int16_t)((int)((sums[0] + sums[1]) * fields >> 48) - 128 * n);
}

static void quantize_span(const Format *format, const float *x, int64_t count, Input *restrict input) {
    if (format->values == SPAN) input->scales[0] = round_to_bytes(x, SPAN, input->bytes);
    NO_UNROLL for (int64_t group = 0; group < count / GROUP; group++) {
        int8_t *bytes = input->bytes + GROUP * group;
        if (format->values < SPAN) input->scales[group] = round_to_bytes(x + GROUP * group, GROUP, bytes);
        if (format->part == 16) {
            input->sums[sum_place(2 * group)] = sum_of(bytes, 16);
            input->sums[sum_place(2 * group + 1)] = sum_of(bytes + 16, 16);
            continue;
        }
        int16_t sum = sum_of(bytes, GROUP);
        if (format->values == SPAN) input->sums[sum_place(group)] = sum;
        else if (format->minimum_sign) input->totals[group] = sum;
        else input->unbias[group] = -format->bias * sum;
    }
}

/* ---- Weights ---- */

/* One packed span of a panel. In the last span of a row, `count` may be less than 256 weights. */
typedef struct { const uint8_t *bytes; const uint32_t *grid; int64_t count; } Packed;

/* One unpacked group of 32 weights for each row of a tile. */
typedef struct {
    words codes[8];
    union {
        ints part_scales[2]; /* A 256-weight block has an integer scale per part. */
        floats scales[2];    /* A small block has a scale per part, or one for the group and one for its minimum. */
    };
} Group;

/* One unpacked span of a tile. Only 256-weight blocks use the fields after `groups`. */
typedef struct {
    Group groups[GROUPS];
    words offsets[8]; /* These int16 pairs (minimums, or else biases) multiply the input sums of the parts. */
    floats scale, minimum_scale;
} Span;

INLINE Blocks blocks_at(const Format *format, const Packed *packed, int64_t index, int64_t tile) {
    const uint8_t *head = packed->bytes + (index * TILES + tile) * format->size * LANES;
    return (Blocks){head, head + format->head * LANES, packed->grid};
}

INLINE floats scales_of(const Format *format, Blocks blocks, uint32_t part) {
    return (format->scales ? format->scales(blocks, part) : from_halves(blocks.head)) / (float)(1 << format->halvings);
}

INLINE floats minimum_scales_of(const Format *format, Blocks blocks) {
    return from_halves(blocks.head + 2 * LANES) * (float)format->minimum_sign;
}

/* Return the even or the `odd` bytes of each lane as two int16. */
INLINE shorts byte_pairs(words bytes, int odd) { return (shorts)(odd ? bytes : bytes << 8) >> 8; }

INLINE void prefetch(const uint8_t *weights, int64_t size) {
    UNROLL for (int at = 0; at < size; at += 64) __builtin_prefetch(weights + AHEAD_BYTES + at);
}

/* Weights that are prefetched gradually while an unpacked span is multiplied. Unpacking is too short to hide a read
 * from main memory, which matters when an expert has only a few rows. */
typedef struct { const uint8_t *next; int64_t step; } Upcoming;

enum {
    PREFETCHES = LANES / 8 + 1, /* This many cache lines are prefetched while one group is multiplied. */
    MOST_PREFETCHING_ROWS = 48, /* With more rows, the extra instructions cost more than they save. */
};

INLINE Upcoming upcoming_after(const Format *format, const Packed *packed, int64_t rows) {
    uint32_t size = (uint32_t)bytes_in(format, SPAN) * PANEL, steps = ((uint32_t)rows + ROWS - 1) / ROWS * GROUPS;
    int64_t step = rows <= MOST_PREFETCHING_ROWS ? smaller(size / steps, 64 * PREFETCHES) : 0;
    return (Upcoming){packed->bytes + AHEAD_BYTES + size, step};
}

INLINE void prefetch_some(Upcoming *upcoming) {
    if (!upcoming->step) return;
    UNROLL for (int i = 0; i < PREFETCHES; i++) __builtin_prefetch(upcoming->next + 64 * i, 0, TO_L2);
    upcoming->next += upcoming->step;
}

/* Unpack everything in a 256-weight block except its quantised codes. */
INLINE void unpack_scales(const Format *format, Blocks blocks, Span *restrict span) {
    int in_a_group = GROUP / format->part;
    UNROLL for (int pair = 0; pair < SPAN / format->part / 2; pair++) {
        int four = pair / 2, odd = pair % 2;
        shorts scales = byte_pairs(format->part_scales(blocks, four), odd);
        UNROLL for (int high = 0; high < 2; high++) {
            int part = 4 * four + 2 * high + odd;
            ints scale = scale_in((words)(scales << format->doublings), high, summing_for(format->bits, format->part));
            span->groups[part / in_a_group].part_scales[part % in_a_group] = scale;
        }
        span->offsets[pair] = (words)(format->minimum_sign ? byte_pairs(format->part_minimums(blocks, four), odd)
                                                           : scales * (int16_t)-format->bias);
    }
    span->scale = scales_of(format, blocks, 0);
    if (format->minimum_sign) span->minimum_scale = minimum_scales_of(format, blocks);
}

/* Unpack the codes of group `index` of a span. For small blocks, also unpack the scales. */
INLINE void unpack_group(const Format *format, const Packed *packed, int64_t tile, uint32_t index, Group *restrict to) {
    uint32_t in_a_block = format->values / GROUP, group = index % in_a_block;
    Blocks blocks = blocks_at(format, packed, index / in_a_block, tile);
    int64_t size = bytes_in(format, SPAN) * LANES / GROUPS;
    prefetch(blocks.head + group * size, size);
    format->unpack(blocks, group, to->codes);
    if (format->values == SPAN) return;
    to->scales[0] = scales_of(format, blocks, group * GROUP / format->part);
    if (format->part == 16) to->scales[1] = scales_of(format, blocks, 2 * group + 1);
    if (format->minimum_sign) to->scales[1] = minimum_scales_of(format, blocks);
}

/* Loop over the groups of a span. If two groups may share bytes, one iteration handles both. */
#define FOR_GROUPS(group, format, packed) \
    NO_UNROLL for (uint32_t round = 0, both = (format)->values == SPAN && !(format)->grid_bits; \
                   round < ((format)->values == SPAN ? GROUPS >> both : (packed)->count / GROUP); round++) \
        UNROLL for (uint32_t second = 0, group = round << both; second <= both; second++, group++)

INLINE void unpack_spans(const Format *format, const Packed *packed, Span *restrict spans) {
    NO_UNROLL for (int64_t tile = 0; tile < TILES; tile++) {
        FOR_GROUPS(group, format, packed) unpack_group(format, packed, tile, group, spans[tile].groups + group);
        if (format->values == SPAN) unpack_scales(format, blocks_at(format, packed, 0, tile), spans + tile);
    }
}

/* ---- Multiplication. Each function accumulates into `out`, which has one vector per row and tile. ---- */

/* The number of tiles and rows multiplied at once. It is a compile-time constant, so the accumulators stay in
 * registers. */
typedef struct { int tiles, rows; Summing summing; } Shape;

#define EACH_SUM(shape) UNROLL for (int r = 0; r < (shape).rows; r++) UNROLL for (int t = 0; t < (shape).tiles; t++)

/* Add the products of codes[first : first + count] of each tile's group `index` to `sums`, times the `scales`. */
INLINE void add_codes(Shape shape, const Group *const groups[], int first, int count, const ints *const scales[],
                      const Input *x, int64_t index, ints sums[][TILES]) {
    ints parts[FEW_ROWS][TILES];
    int dots = dots_in(shape.summing);
    UNROLL for (int k = first; k < first + count; k++) {
        EACH_SUM(shape) {
            ints before = k % dots ? parts[r][t] : (ints){0};
            parts[r][t] = dot(before, groups[t]->codes[k], x[r].bytes + GROUP * index, k, shape.summing);
        }
        if ((k + 1) % dots) continue;
        EACH_SUM(shape) sums[r][t] = add_part(sums[r][t], parts[r][t], *scales[t], shape.summing);
    }
}

INLINE void add_group_of_256(const Format *format, Shape shape, const Group *const groups[], const Span *spans,
                             const Input *x, int64_t index, ints sums[][TILES]) {
    int count = dots_in(shape.summing) == 8 ? 8 : 4;
    UNROLL for (int first = 0; first < 8; first += count) {
        const ints *scales[TILES];
        int part = first && format->part == 16;
        UNROLL for (int t = 0; t < shape.tiles; t++) scales[t] = spans[t].groups[index].part_scales + part;
        add_codes(shape, groups, first, count, scales, x, index, sums);
    }
}

INLINE void add_offsets(const Format *format, Shape shape, const Span *spans, const Input *x, ints sums[][TILES]) {
    NO_UNROLL for (int64_t pair = 0; pair < (format->part == 16 ? 8 : 4); pair++)
        EACH_SUM(shape) sums[r][t] = add_pairs(sums[r][t], spans[t].offsets[pair], x[r].sums + 2 * pair);
}

INLINE void finish_block_of_256(const Format *format, Shape shape, const Span *spans, const Input *x,
                                ints sums[][TILES], floats out[][TILES]) {
    if (format->bias) add_offsets(format, shape, spans, x, sums);
    EACH_SUM(shape) out[r][t] = fused_lanes(to_floats(sums[r][t]), spans[t].scale * x[r].scales[0], out[r][t]);
    if (!format->minimum_sign) return;
    EACH_SUM(shape) sums[r][t] = (ints){0};
    add_offsets(format, shape, spans, x, sums);
    EACH_SUM(shape) out[r][t] = fused_lanes(to_floats(sums[r][t]), spans[t].minimum_scale * x[r].scales[0], out[r][t]);
}

INLINE void add_block_of_256(const Format *format, Shape shape, const Span *spans, const Input *x,
                             Upcoming *upcoming, floats out[][TILES]) {
    ints sums[ROWS][TILES];
    EACH_SUM(shape) sums[r][t] = (ints){0};
    NO_UNROLL for (int64_t index = 0; index < GROUPS; index++) {
        const Group *groups[TILES] = {spans[0].groups + index, spans[1].groups + index};
        prefetch_some(upcoming);
        add_group_of_256(format, shape, groups, spans, x, index, sums);
    }
    finish_block_of_256(format, shape, spans, x, sums, out);
}

INLINE void add_small_group(const Format *format, Shape shape, const Group *const groups[], const Input *x,
                            int64_t index, floats out[][TILES]) {
    ints sums[FEW_ROWS][TILES], one = scale_in((words){0} + 1, 0, shape.summing);
    const ints *ones[TILES] = {&one, &one};
    UNROLL for (int part = 0; part < GROUP / format->part; part++) {
        EACH_SUM(shape) {
            int32_t unbias = format->part == 16 ? -format->bias * x[r].sums[sum_place(2 * index + part)]
                           : format->bias       ? x[r].unbias[index]
                                                : 0;
            sums[r][t] = (ints){0} + unbias;
        }
        add_codes(shape, groups, 4 * part, format->part / 4, ones, x, index, sums);
        EACH_SUM(shape)
            out[r][t] = fused_lanes(to_floats(sums[r][t]), groups[t]->scales[part] * x[r].scales[index], out[r][t]);
    }
    if (!format->minimum_sign) return;
    EACH_SUM(shape)
        out[r][t] = fused_lanes(splat(x[r].totals[index]), groups[t]->scales[1] * x[r].scales[index], out[r][t]);
}

INLINE void add_small_blocks(const Format *format, Shape shape, const Span *spans, int64_t count, const Input *x,
                             floats out[][TILES]) {
    floats totals[ROWS][TILES];
    EACH_SUM(shape) totals[r][t] = out[r][t];
    NO_UNROLL for (int64_t index = 0; index < count / GROUP; index++) {
        const Group *groups[TILES] = {spans[0].groups + index, spans[1].groups + index};
        add_small_group(format, shape, groups, x, index, totals);
    }
    EACH_SUM(shape) out[r][t] = totals[r][t];
}

/* Multiply a few rows by each group as soon as it is unpacked, without buffering the weights in the span. Memory reads
 * then overlap with computation. */
INLINE void add_to_few_rows(const Format *format, int rows, const Packed *packed, const Input *x, Span *restrict span,
                            floats out[][TILES]) {
    Shape shape = {1, rows, summing_for(format->bits, format->part)};
    NO_UNROLL for (int64_t tile = 0; tile < TILES; tile++) {
        floats total[FEW_ROWS][TILES];
        ints sum[FEW_ROWS][TILES];
        EACH_SUM(shape) total[r][0] = out[r][tile], sum[r][0] = (ints){0};
        if (format->values == SPAN) unpack_scales(format, blocks_at(format, packed, 0, tile), span);
        FOR_GROUPS(index, format, packed) {
            Group group;
            const Group *groups[TILES] = {&group};
            unpack_group(format, packed, tile, index, &group);
            if (format->values == SPAN) add_group_of_256(format, shape, groups, span, x, index, sum);
            else add_small_group(format, shape, groups, x, index, total);
        }
        if (format->values == SPAN) finish_block_of_256(format, shape, span, x, sum, total);
        EACH_SUM(shape) out[r][tile] = total[r][0];
    }
}

/* Multiply by float weights, which need no unpacking. */
INLINE void add_floats(const Format *format, Shape shape, const Packed *packed, const float *x, floats out[][TILES]) {
    NO_UNROLL for (int64_t at = 0; at < packed->count; at += GROUP) {
        floats sums[ROWS][TILES], column[TILES];
        EACH_SUM(shape) sums[r][t] = (floats){0};
        NO_UNROLL for (int64_t i = at; i < smaller(at + GROUP, packed->count); i++) {
            prefetch(blocks_at(format, packed, i, 0).head, format->size * PANEL);
            UNROLL for (int t = 0; t < TILES; t++) column[t] = scales_of(format, blocks_at(format, packed, i, t), 0);
            EACH_SUM(shape) sums[r][t] = fused_lanes(column[t], splat(x[r * SPAN + i]), sums[r][t]);
        }
        EACH_SUM(shape) out[r][t] += sums[r][t];
    }
}

/* Run `statement` over all `rows` in chunks, with `row` as the chunk's start and `shape` as its size. Each shape is
 * compiled separately. The last chunk may have one extra row, which reads the following scratch memory and whose result
 * is discarded. */
#define IN_REGISTERS(rows, summing, statement) \
    NO_UNROLL for (int64_t row = 0; row < (rows);) { \
        int is_pair = (rows) - row <= 2 || (ROWS == 3 && (rows) - row == 4); \
        if (is_pair) { const Shape shape = {TILES, 2, summing}; statement; row += 2; } \
        else { const Shape shape = {TILES, ROWS, summing}; statement; row += ROWS; } \
    }

/* After unpacking, all types with 256-weight blocks share this function. */
static __attribute__((noinline)) void add_blocks_of_256(const Format *format, Summing summing, const Span *spans,
                                                        const Input *x, int64_t rows, Upcoming upcoming,
                                                        floats out[restrict][TILES]) {
#define WITH(SUMMING) \
    if (summing == (SUMMING)) \
        IN_REGISTERS(rows, SUMMING, add_block_of_256(format, shape, spans, x + row, &upcoming, out + row))
    SUMMINGS(WITH)
#undef WITH
}

/* Multiply a span by `rows` inputs and add the result to `out`. The inputs are `Input` structs, or floats if the
 * weights are floats. */
INLINE void multiply_span(const Format *format, const Packed *packed, const void *inputs, int64_t rows,
                          Span *restrict spans, floats out[restrict][TILES]) {
    const Input *x = inputs;
    Summing summing = summing_for(format->bits, format->part);
    if (format->values == 1) {
        IN_REGISTERS(rows, summing, add_floats(format, shape, packed, (const float *)inputs + row * SPAN, out + row))
    } else if (rows == 1) {
        add_to_few_rows(format, 1, packed, x, spans, out);
    } else if (rows == 2 && format->streams) {
        add_to_few_rows(format, 2, packed, x, spans, out);
    } else if (rows == 3 && format->streams) {
        add_to_few_rows(format, 3, packed, x, spans, out);
    } else if (rows == 4 && format->streams) {
        add_to_few_rows(format, 4, packed, x, spans, out);
    } else {
        unpack_spans(format, packed, spans);
        Upcoming upcoming = upcoming_after(format, packed, rows);
        if (format->values == SPAN) add_blocks_of_256(format, summing, spans, x, rows, upcoming, out);
        else IN_REGISTERS(rows, summing, add_small_blocks(format, shape, spans, packed->count, x + row, out + row))
    }
}

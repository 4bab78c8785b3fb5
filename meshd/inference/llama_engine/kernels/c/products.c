/* Dense, per-head and MoE matrix multiplication: weight packing and work scheduling. The inner loops are in spans.h.
 * The results match the reference in scalar_products.c bit for bit. */
#include "formats/formats.h"
#include "planes.h"
#include "spans.h"

enum {
    BATCH = 192, /* An unpacked span of weights is reused for this many input rows. */
    ROUNDS = 4,  /* Tasks are scheduled in this many rounds; see `first_panel`. */
};

/* ---- Weights ---- */

/* Copy a row's blocks into one `lane` of a tile. Packing does not change the size of the weights. */
INLINE void pack_row(const Format *format, int64_t blocks, const uint8_t *from, int64_t lane, uint8_t *to) {
    int field = format->head == 1 ? 1 : 2, body_words = (format->size - format->head) / 4;
    NO_UNROLL for (int64_t block = 0; block < blocks; block++, from += format->size, to += format->size * PANEL) {
        for (int at = 0; at < format->head; at += field)
            __builtin_memcpy(to + at * LANES + lane * field, from + format->head_at + at, field);
        const uint8_t *body = format->head_at ? from : from + format->head;
        _Pragma("GCC unroll 4") for (int at = 0; at < body_words; at++)
            __builtin_memcpy(to + (format->head + 4 * at) * LANES + 4 * lane, body + 4 * at, 4);
    }
}

/* Per-thread working memory. */
typedef struct { Span spans[TILES]; floats results[BATCH + 1][TILES]; } Workspace;

/* These functions are compiled once per weight type, with the format as a constant. */
typedef struct {
    void (*pack_row)(int64_t blocks, const uint8_t *from, int64_t lane, uint8_t *to);
    void (*multiply_span)(const Packed *, const void *inputs, int64_t rows, Workspace *);
} Specialised;

#define DEFINE(NAME, NUMBER) \
    static void pack_##NAME(int64_t blocks, const uint8_t *from, int64_t lane, uint8_t *to) { \
        pack_row(&NAME##_FORMAT, blocks, from, lane, to); \
    } \
    static void multiply_##NAME(const Packed *packed, const void *inputs, int64_t rows, Workspace *space) { \
        multiply_span(&NAME##_FORMAT, packed, inputs, rows, space->spans, space->results); \
    }
#define LIST(NAME, NUMBER) [NUMBER] = {pack_##NAME, multiply_##NAME},
FORMATS(DEFINE)
static const Specialised SPECIALISED[] = {FORMATS(LIST)};

EXPORT void pack(int type, int64_t width, int64_t height, const uint8_t *rows, int64_t first, int64_t count,
                 uint8_t *packed) {
    const Format *format = format_of(type);
    int64_t blocks = width / format->values, row_size = bytes_in(format, width);
    for (int64_t i = 0; i < count; i++) {
        int64_t row = (first + i) / height * round_up(height, PACKED_ROWS) + (first + i) % height;
        uint8_t *tile = packed + (row - row % PANEL) * row_size + row / LANES % TILES * format->size * LANES;
        SPECIALISED[type].pack_row(blocks, rows + i * row_size, row % LANES, tile);
        int ends_tile = row % LANES == LANES - 1 || (first + i) % height == height - 1;
        for (int64_t block = 0; format->arrange && ends_tile && block < blocks; block++)
            format->arrange((Body)(tile + block * format->size * PANEL + format->head * LANES));
    }
}

/* ---- Inputs ---- */

/* A *run* is a range of rows that use the same matrix. In an MoE layer, the rows are sorted by expert to form runs, and
 * a row's `number` is its original index. Other rows keep their order. */
typedef struct { int32_t matrix, begin, end; } Run;
typedef struct { uint32_t number : 31, has_expert : 1; } SortedRow;

/* The header of the scratch buffer. It is followed by span 0 of all inputs, span 1, and so on, and finally by each
 * thread's workspace. */
typedef struct {
    int32_t run_count, padding[15];
    Run runs[MOST_EXPERTS];
    SortedRow rows[];
} Routing;

INLINE int64_t inputs_at(int64_t rows) { return (int64_t)sizeof(Routing) + 4 * round_up(rows, 16); }
INLINE int64_t input_size(const Format *format) { return format->values == 1 ? SPAN * sizeof(float) : sizeof(Input); }

EXPORT int64_t product_scratch(int type, int64_t width, int64_t rows, int64_t threads) {
    return inputs_at(rows) + (round_up(width, SPAN) / SPAN * rows + 1) * input_size(format_of(type))
        + threads * (int64_t)sizeof(Workspace);
}

/* Compute the sorted index at which each expert's rows begin, and record the runs in `routing` unless it is NULL. */
static void count_rows(const Tensor *node, uint16_t *places, Routing *routing) {
    int experts = (int)node->src[0]->ne[2];
    NO_UNROLL for (int expert = 0; expert < experts; expert++) places[expert] = 0;
    NO_UNROLL for (int64_t row = 0; row < rows_of(node); row++) places[larger(0, expert_of(node, row))]++;
    NO_UNROLL for (int expert = 0, begin = 0, runs = 0; expert < experts; expert++) {
        int end = begin + places[expert];
        if (end > begin && routing) {
            routing->runs[runs] = (Run){expert, begin, end};
            routing->run_count = ++runs;
        }
        places[expert] = (uint16_t)begin;
        begin = end;
    }
}

/* Quantise the inputs. Every thread sorts MoE rows independently and quantises its own slice. A token's experts often
 * share one input, which is then quantised once and copied. */
KERNEL(quantize) {
    const Tensor *node = call->node;
    const Format *format = format_of(node->src[0]->type);
    Routing *routing = call->scratch;
    char *inputs = (char *)routing + inputs_at(rows_of(node));
    int64_t rows = rows_of(node), width = node->src[0]->ne[0];
    int64_t begin = rows * thread / threads, end = rows * (thread + 1) / threads;
    uint16_t places[MOST_EXPERTS];
    int is_routed = node->src[2] != NULL;
    if (is_routed) count_rows(node, places, thread == 0 ? routing : NULL);

    const float *last_x = NULL;
    NO_UNROLL for (int64_t row = is_routed ? 0 : begin, last_place = 0; row < end; row++) {
        int expert = expert_of(node, row);
        int64_t place = is_routed ? places[larger(0, expert)]++ : row;
        if (row < begin) continue;
        routing->rows[place] = (SortedRow){(uint32_t)row, expert >= 0};
        const float *x = input_of(node, row), *next_x = input_of(node, smaller(row + 1, end - 1));
        NO_UNROLL for (int64_t at = 0; at < width; at += SPAN) {
            char *to = inputs + (at / SPAN * rows + place) * input_size(format);
            int64_t count = smaller(SPAN, width - at);
            /* The rows of one head are far apart, so the CPU's own prefetcher cannot follow them. */
            const float *next = at + SPAN < width ? x + at + SPAN : next_x;
            UNROLL for (int i = 0; i < SPAN; i += 16) __builtin_prefetch(next + i, 0, TO_L2);
            if (format->values == 1) for (int64_t i = 0; i < count; i++) ((float *)to)[i] = x[at + i];
            else if (x == last_x) *(Input *)to = ((Input *)to)[last_place - place];
            else quantize_span(format, x + at, count, (Input *)to);
        }
        last_x = x;
        last_place = place;
    }
}

/* ---- Complete matrix multiplications ---- */

/* The state shared by all panels of a matrix multiplication. */
typedef struct {
    const Specialised *type;
    const uint32_t *grid;
    const Routing *routing;
    const char *inputs;
    float *outputs;
    int64_t width, height, rows, input_size, span_size;
} Product;

/* Compute one panel's outputs, starting at column `output`, for `count` sorted rows starting at `place`. */
INLINE void multiply_panel(const Product *p, const uint8_t *panel, int64_t output, int64_t place, int64_t count,
                           Workspace *space) {
    const SortedRow *rows = p->routing->rows + place;
    const char *x = p->inputs + place * p->input_size;
    NO_UNROLL for (int64_t r = 0; r <= count; r++)
        UNROLL for (int t = 0; t < TILES; t++) space->results[r][t] = (floats){0};
    NO_UNROLL for (int64_t at = 0; at < p->width; at += SPAN, panel += p->span_size, x += p->rows * p->input_size)
        p->type->multiply_span(&(Packed){panel, p->grid, smaller(SPAN, p->width - at)}, x, count, space);
    NO_UNROLL for (int64_t r = 0; r < count; r++) {
        floats *results = space->results[r];
        float *to = p->outputs + rows[r].number * p->height + output;
        if (!rows[r].has_expert) UNROLL for (int t = 0; t < TILES; t++) results[t] = splat(NAN);
        if (output + PANEL <= p->height) UNROLL for (int t = 0; t < TILES; t++) STORE(to + t * LANES, results[t]);
        else NO_UNROLL for (int64_t i = 0; i < p->height - output; i++) to[i] = results[i / LANES][i % LANES];
    }
}

/* Return the first panel of a task. Long sequential reads are fastest, but only short tasks let the threads finish
 * together. Each round therefore divides half of the remaining work among the threads, and the last round divides all
 * of it (guided scheduling). */
INLINE int64_t first_panel(int64_t task, int64_t panels, int64_t threads) {
    int64_t round = smaller(task / threads, ROUNDS - 1), left = panels >> round;
    int64_t divided = round < ROUNDS - 1 ? left - left / 2 : left;
    return panels - left + divided * (task - round * threads) / threads;
}

/* Return the length of the runs in a multiplication without expert IDs. If a single matrix has fewer panels than there
 * are threads, as in routers and hyper-connections, its rows are divided too. */
INLINE int64_t run_length(const Tensor *node, int64_t panels, int64_t threads) {
    if (planes_of(node->src[0]) > 1) return node->ne[1];
    return panels < threads ? round_up(rows_of(node), threads * ROWS) / threads : rows_of(node);
}

INLINE Run run_at(const Tensor *node, const Routing *routing, int64_t length, int64_t index) {
    if (node->src[2]) return routing->runs[index];
    int64_t matrix = planes_of(node->src[0]) > 1 ? matrix_of_plane(node, index) : 0, begin = index * length;
    return (Run){(int32_t)matrix, (int32_t)begin, (int32_t)smaller(begin + length, rows_of(node))};
}

KERNEL(multiply) {
    if (thread >= call->most_threads) return;
    const Tensor *node = call->node, *weights = node->src[0];
    const Format *format = format_of(weights->type);
    const Routing *routing = call->scratch;
    const Product p = {
        .type = SPECIALISED + weights->type, .grid = call->grid, .routing = routing,
        .inputs = (const char *)routing + inputs_at(rows_of(node)), .outputs = (float *)node->data,
        .width = weights->ne[0], .height = weights->ne[1], .rows = rows_of(node),
        .input_size = input_size(format), .span_size = bytes_in(format, SPAN) * PANEL,
    };
    Workspace *space = (Workspace *)((char *)call->scratch + product_scratch(weights->type, p.width, p.rows, thread));
    int64_t row_size = bytes_in(format, p.width), workers = smaller(threads, call->most_threads);
    int64_t in_a_run = round_up(p.height, PANEL) / PANEL, length = run_length(node, in_a_run, workers);
    int64_t runs = node->src[2] ? routing->run_count : (p.rows + length - 1) / length, panels = runs * in_a_run;

    for (int64_t task; (task = take(call, ROUNDS * workers, threads)) >= 0;) {
        int64_t first = first_panel(task, panels, workers), output = first % in_a_run * PANEL;
        int64_t index = first / in_a_run;
        Run run = run_at(node, routing, length, smaller(index, runs - 1)); /* The last tasks may be empty. */
        for (int64_t left = first_panel(task + 1, panels, workers) - first; left > 0; left--, output += PANEL) {
            if (output >= p.height) {
                output = 0;
                run = run_at(node, routing, length, ++index);
            }
            int64_t first_row = run.matrix * round_up(p.height, PACKED_ROWS) + output;
            const uint8_t *panel = (const uint8_t *)call->operand + first_row * row_size;
            for (int64_t place = run.begin; place < run.end; place += BATCH)
                multiply_panel(&p, panel, output, place, smaller(BATCH, run.end - place), space);
        }
    }
}

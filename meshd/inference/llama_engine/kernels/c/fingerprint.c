/* This self-test runs every kernel on synthetic inputs of irregular shapes, and hashes the results. Every build must
 * produce the same hash as the scalar build. */
#include "attention_split.h"
#include "fingerprint.h"
#include "formats/format.h"
#include "indexer.h"
#include "operators.h"
#include "selection.h"

#define RARELY_RUN __attribute__((cold, noinline)) /* Cold functions compile faster. */

typedef struct { char *memory, *free; uint64_t random, hash; int threads; uint32_t *grid; } Trial;
typedef void Kernel(Call *, int, int);

/* Allocate zeroed memory. */
RARELY_RUN static void *allocate(Trial *trial, int64_t size) {
    char *memory = trial->free;
    trial->free += round_up(size, 64);
    for (int64_t i = 0; i < size; i++) memory[i] = 0;
    return memory;
}

static uint32_t random_below(Trial *trial, int64_t limit) {
    trial->random = trial->random * 6364136223846793005u + 1442695040888963407u;
    return (uint32_t)((trial->random >> 32) * (uint64_t)limit >> 32);
}

/* Create a tensor of random values between -4 and 4. */
RARELY_RUN static Tensor *tensor(Trial *trial, int type, int64_t ne0, int64_t ne1, int64_t ne2) {
    int64_t size = type == F16 ? 2 : 4;
    Tensor *t = allocate(trial, sizeof *t);
    t->type = type;
    t->ne[0] = ne0, t->ne[1] = ne1, t->ne[2] = ne2, t->ne[3] = 1;
    t->nb[0] = size;
    for (int i = 1; i < 4; i++) t->nb[i] = t->nb[i - 1] * t->ne[i - 1];
    t->data = allocate(trial, t->nb[3]);
    for (int64_t i = 0; i < ne0 * ne1 * ne2; i++)
        if (type == F16) ((uint16_t *)t->data)[i] = (uint16_t)(random_below(trial, 0x4400) | (i % 3 ? 0 : 0x8000));
        else ((float *)t->data)[i] = (float)random_below(trial, 1 << 23) * 0x1p-20f - 4;
    return t;
}

RARELY_RUN static void compute(Trial *trial, Kernel *kernel, const Tensor *node, const void *operand, void *scratch) {
    Call *call = allocate(trial, sizeof *call);
    call->node = node, call->operand = operand, call->scratch = scratch, call->most_threads = trial->threads;
    call->grid = trial->grid;
    for (int thread = 0; thread < trial->threads; thread++) kernel(call, thread, trial->threads);
}

RARELY_RUN static void hash_result(Trial *trial, const Tensor *node) {
    for (int64_t i = 0; i < node->nb[3] / 4; i++)
        trial->hash = (trial->hash ^ ((const uint32_t *)node->data)[i]) * 1099511628211u;
}

RARELY_RUN static void run(Trial *trial, Kernel *kernel, const Tensor *node, const void *operand, void *scratch) {
    compute(trial, kernel, node, operand, scratch);
    hash_result(trial, node);
}

/* Create `count` random matrices. The tensor's data is packed. */
RARELY_RUN static Tensor *packed_weights(Trial *trial, int type, int64_t count) {
    Format format = *format_of(type);
    int64_t width = format.values == 1 ? 45 : format.values < SPAN ? 3 * format.values : 512, height = 19;
    int64_t blocks = width / format.values * height * count;
    uint8_t *plain = allocate(trial, blocks * format.size);
    for (int64_t i = 0; i < blocks * format.size; i++) plain[i] = (uint8_t)random_below(trial, 256);
    /* Keep the scales finite. */
    for (uint8_t *block = plain; block < plain + blocks * format.size; block += format.size) {
        block[format.head ? format.head_at + (format.head > 1) : format.size - 1] &= 0xbf;
        if (format.minimum_sign) block[format.head_at + 3] &= 0xbf;
    }
    trial->grid = format.grid_bits ? allocate(trial, 4 * GRID_WORDS) : NULL;
    for (int i = 0; trial->grid && i < GRID_WORDS; i++)
        trial->grid[i] = random_below(trial, INT64_C(1) << 32) & format.grid_bits;
    uint8_t *packed = allocate(trial, blocks / height * PACKED_ROWS * format.size);
    pack(type, width, height, plain, 0, height * count, packed);

    Tensor *weights = allocate(trial, sizeof *weights);
    weights->type = type, weights->data = (char *)packed;
    weights->ne[0] = width, weights->ne[1] = height, weights->ne[2] = count, weights->ne[3] = 1;
    return weights;
}

RARELY_RUN static void run_product(Trial *trial, const Tensor *node) {
    const Tensor *weights = node->src[0];
    void *scratch = allocate(trial, product_scratch(weights->type, weights->ne[0], rows_of(node), trial->threads));
    run(trial, quantize, node, NULL, scratch);
    run(trial, multiply, node, weights->data, scratch);
}

RARELY_RUN static void try_product(Trial *trial, int type, int64_t rows, int64_t experts) {
    int64_t used = experts > 1 ? 2 : 1;
    Tensor *weights = packed_weights(trial, type, experts), *node = tensor(trial, F32, weights->ne[1], used, rows);
    node->src[0] = weights, node->src[1] = tensor(trial, F32, weights->ne[0], 1, rows);
    if (experts > 1) {
        node->src[2] = tensor(trial, F32, used, rows, 1);
        for (int64_t i = 0; i < used * rows; i++) ((uint32_t *)node->src[2]->data)[i] = random_below(trial, experts);
    }
    run_product(trial, node);
}

/* Multiply each head by one of the matrices. As in latent attention, a token's heads are adjacent in memory. */
RARELY_RUN static void try_head_product(Trial *trial, int type, int64_t rows, int64_t heads, int64_t matrices) {
    Tensor *weights = packed_weights(trial, type, matrices), *node = tensor(trial, F32, weights->ne[1], rows, heads);
    Tensor *inputs = tensor(trial, F32, weights->ne[0], rows, heads);
    inputs->nb[2] = inputs->nb[1], inputs->nb[1] *= heads;
    node->src[0] = weights, node->src[1] = inputs;
    run_product(trial, node);
}

/* Create a random KV cache. A Q8_0 cache has arbitrary bytes, as one replicated from a peer may, and scales between
 * -1/32 and 1/32. */
RARELY_RUN static Tensor *cache(Trial *trial, int type, int64_t width, int64_t cells, int64_t heads) {
    Tensor *t = tensor(trial, F16, head_bytes(type, width) / 2, cells, heads);
    t->type = type, t->ne[0] = width;
    for (int64_t i = 0; type == Q8_0 && i < t->nb[3]; i++)
        t->data[i] = (char)(random_below(trial, 256) & (i % Q8_BYTES == 1 ? 0xa7 : 0xff));
    return t;
}

/* Turn the plan's last task into one split per KV head, with spans of different lengths. */
RARELY_RUN static SplitPlan *split_last_task(Trial *trial, AttentionPlan *plan, int64_t heads, int64_t cells) {
    const int32_t *task = plan->tasks[--plan->task_count];
    Split *splits = allocate(trial, heads * (int64_t)sizeof *splits);
    CellSpan *spans = allocate(trial, heads * cells * (int64_t)sizeof *spans);
    int64_t count = 0;
    for (int32_t head = 0; head < heads; head++) {
        splits[head] = (Split){{task[0], task[1]}, head, allocate(trial, plan->scratch_size), {0}};
        for (int32_t first = 0, length = head ? 64 : 128; first < cells; first += length)
            spans[count++] = (CellSpan){head, first, first + length};
    }
    SplitPlan *shared = allocate(trial, sizeof *shared);
    *shared = (SplitPlan){splits, spans, spans, count, count, .patience = 0};
    return shared;
}

RARELY_RUN static void try_attention(Trial *trial, int type, int64_t rows, int64_t group, int64_t width, float cap) {
    int64_t heads = 2, cells = rows + 90;
    Tensor *node = tensor(trial, F32, width, heads * group, rows);
    node->src[0] = tensor(trial, F32, width, rows, heads * group);
    node->src[1] = cache(trial, type, width, cells, heads);
    node->src[2] = cache(trial, type, width, cells, heads);
    node->src[4] = cap != 0 ? tensor(trial, F32, heads * group, 1, 1) : NULL;
    node->params[0].real = 0.3f, node->params[2].real = cap;

    int32_t *list = allocate(trial, 4 * cells), (*sees)[2] = allocate(trial, 8 * rows);
    int32_t (*tasks)[2] = allocate(trial, 8 * rows * group);
    for (int32_t i = 0; i < cells; i++) list[i] = (int32_t)random_below(trial, cells);
    for (int32_t row = 0; row < rows; row++) sees[row][0] = cap != 0 ? row : 0, sees[row][1] = row + 91;
    int64_t count = 0, queries = 3 + 2 * trial->threads;
    if (rows * group > 40 && rows % 2) queries += 14; /* Large tasks take another path. */
    int64_t size = attention_scratch(queries, cells, width);
    for (int64_t at = 0; at < rows * group; at += queries, count++)
        tasks[count][0] = (int32_t)at, tasks[count][1] = (int32_t)smaller(at + queries, rows * group);
    AttentionPlan plan = {list, (const int32_t (*)[2])sees, (const int32_t (*)[2])tasks, count,
                          allocate(trial, size * trial->threads), size};
    run(trial, attend, node, &plan, count > 1 ? split_last_task(trial, &plan, heads, cells) : NULL);
}

/* Attend to random selections from two joined caches. The mask has two slices, whose cells alternate. */
RARELY_RUN static void try_selection(Trial *trial, int64_t rows) {
    int64_t width = 32, heads = 3, columns = 101, slices = 2, window = 37;
    Tensor *node = tensor(trial, F32, width, heads, rows * slices), *keys = cache(trial, F16, width, window, 1);
    Tensor *queries = tensor(trial, F32, width, rows, heads * slices), *mask = tensor(trial, F16, columns, rows, slices);
    Tensor sliced = *node, *with_slices[] = {&sliced, queries, mask};
    for (int i = 0; i < 3; i++) {
        with_slices[i]->ne[2] /= slices;
        with_slices[i]->ne[3] = slices;
        with_slices[i]->nb[3] /= slices;
    }
    keys->extra = cache(trial, F16, width + 16, slices * columns - window, 1);
    sliced.src[0] = queries, sliced.src[1] = sliced.src[2] = keys, sliced.src[3] = mask;
    sliced.params[0].real = 0.03f;
    for (int64_t i = 0; i < columns * rows * slices; i++)
        ((uint16_t *)mask->data)[i] = random_below(trial, 3) ? MASKED_HALF : 0;

    int64_t count = rows * slices, size = attention_scratch(heads, columns, width);
    Selection selection = {allocate(trial, 4 * count * columns), allocate(trial, 8 * count), columns, slices, 1};
    int32_t (*tasks)[2] = allocate(trial, 8 * count);
    for (int64_t i = 0; i < count; i++) tasks[i][0] = (int32_t)(i * heads), tasks[i][1] = (int32_t)((i + 1) * heads);
    AttentionPlan plan = {selection.cells, (const int32_t (*)[2])selection.sees, (const int32_t (*)[2])tasks, count,
                          allocate(trial, size * trial->threads), size};
    compute(trial, list_cells, &sliced, &selection, NULL);
    compute(trial, attend, &sliced, &plan, NULL);
    hash_result(trial, node);
}

RARELY_RUN static void try_storing(Trial *trial, int64_t rows, int64_t width) {
    Tensor *rotated = tensor(trial, F32, width, rows, 1);
    rotated->src[1] = tensor(trial, F32, width, rows, 1);
    run(trial, hadamard, rotated, NULL, NULL);

    Tensor *node = cache(trial, Q8_0, width, 2 * rows, 2);
    node->src[0] = tensor(trial, F32, width, rows, 2);
    node->src[1] = tensor(trial, F32, rows, 1, 1);
    for (int32_t row = 0; row < rows; row++) ((int32_t *)node->src[1]->data)[row] = 2 * row + 1;
    for (uint32_t i = 0; i < 2 * rows * width; i++) /* The scales extend beyond both ends of float16's range. */
        ((float *)node->src[0]->data)[i] *= from_bits((100 + i / Q8_VALUES * 7 % 52) << 23);
    run(trial, store_rows, node, NULL, NULL);
}

/* Make an indexer find its keys through a list of rows in a reversed view, which must not change its scores. */
RARELY_RUN static void list_key_rows(Trial *trial, Tensor *node) {
    Tensor *keys = allocate(trial, sizeof *keys), *rows = allocate(trial, sizeof *rows);
    int32_t last = (int32_t)node->ne[0] - 1;
    *keys = *node->src[1];
    keys->data = row_at(keys, 0, last, 0), keys->nb[2] = -keys->nb[2];
    rows->data = allocate(trial, 4 * node->ne[0]);
    for (int32_t i = 0; i <= last; i++) ((int32_t *)rows->data)[i] = i ? last - i : -1;
    node->src[1] = keys, node->src[4] = rows;
}

/* Score keys with both of the indexer's kernels. Two sessions share the first 50 cells, and take turns in the rest. */
RARELY_RUN static void try_scoring(Trial *trial, int type, int64_t rows, int64_t heads, int64_t width, int64_t cells) {
    Tensor *node = tensor(trial, F32, cells, rows, 1), *mask = tensor(trial, F16, cells, rows, 1);
    Tensor *keys = type == F32 ? tensor(trial, F32, width, 1, cells) : cache(trial, type, width, 1, cells);
    node->src[0] = tensor(trial, F32, width, heads, rows);
    node->src[1] = keys;
    node->src[2] = tensor(trial, F32, heads, rows, 1);
    node->src[3] = mask;
    for (int64_t i = 0; i < cells * rows; i++)
        if (i % cells >= 50 && i % cells % 2 != i / cells % 2) ((uint16_t *)mask->data)[i] = MASKED_HALF;
    if (rows > 1) *(float *)node->src[2]->data = INFINITY; /* Some scores become NaN. */
    void *scratch = allocate(trial, scoring_scratch(width) * trial->threads);
    if (rows % 2) list_key_rows(trial, node);
    run(trial, indexer_scores, node, NULL, scratch);

    Tensor *product = tensor(trial, F32, cells, heads, 2);
    keys->ne[1] = cells, keys->ne[2] = 1;
    product->src[0] = keys, product->src[1] = tensor(trial, F32, width, heads, 2);
    run(trial, multiply_floats, product, NULL, scratch);
}

/* Rank or pool long rows in which many values tie. */
RARELY_RUN static void try_ranking(Trial *trial, Kernel *kernel, int64_t length, int64_t results) {
    Tensor *node = tensor(trial, F32, results, 3, 1);
    node->src[0] = tensor(trial, F32, length, 3, 1);
    node->params[1].whole = (int32_t)(length / results);
    for (int64_t i = 0; i < length; i++) ((float *)node->src[0]->data)[2 * i] = i % 3 ? -INFINITY : 3;
    run(trial, kernel, node, NULL, allocate(trial, ranking_scratch(length) * trial->threads));
}

RARELY_RUN static void try_on_rows(Trial *trial, Kernel *kernel, int64_t rows, int64_t results) {
    Tensor *node = tensor(trial, F32, results, rows, 1);
    node->src[0] = tensor(trial, F32, 83, rows, 1);
    Tensor *second = tensor(trial, F32, 83, rows, 1);
    if (kernel == binary_mul) second->ne[0] = 1; /* Use one factor per row. */
    if (kernel == scale_with_bias) node->params[1].real = 0.3f;
    node->src[1] = second;
    node->params[0].real = 9.5f, node->params[2].real = 1.7f, node->params[3].real = 3;
    run(trial, kernel, node, NULL, NULL);
}

/* Return the expected result, for one element of each source, of a kernel that rounds only once. */
RARELY_RUN static float rounded_once(Kernel *kernel, float a, float b, float factor) {
    if (kernel == binary_add || kernel == add_id) return a + b;
    if (kernel == binary_sub) return a - b;
    if (kernel == binary_mul) return a * b;
    if (kernel == binary_div) return a / b;
    if (kernel == unary_sqr) return a * a;
    if (kernel == unary_sqrt) return __builtin_sqrtf(a);
    if (kernel == reglu) return a > 0 ? a * b : 0;
    return a * factor;
}

/* Check a kernel whose results IEEE 754 fully specifies. They do not characterise meshd's arithmetic, so only a wrong
 * result changes the hash. */
RARELY_RUN static void try_rounding_once(Trial *trial, Kernel *kernel, int64_t rows) {
    int64_t width = 83;
    Tensor *node = tensor(trial, F32, width, rows, 1);
    node->src[0] = tensor(trial, F32, width, rows, 1);
    node->src[1] = tensor(trial, F32, width, rows, 1);
    node->src[2] = tensor(trial, F32, rows, 1, 1);
    node->params[0].real = 1.7f;
    for (int32_t row = 0; row < rows; row++) ((int32_t *)node->src[2]->data)[row] = row;
    compute(trial, kernel, node, NULL, NULL);
    const float *a = row_of(node->src[0], 0), *b = row_of(node->src[1], 0), *y = row_of(node, 0);
    for (int64_t i = 0; i < width * rows; i++) {
        float expected = rounded_once(kernel, a[i], b[i], node->params[0].real);
        trial->hash += __builtin_isnan(expected) ? !__builtin_isnan(y[i]) : bits_of(y[i]) != bits_of(expected);
    }
}

RARELY_RUN static void try_rope(Trial *trial, Kernel *kernel, int64_t rows, int mode) {
    int pairs = 19;
    Tensor *node = tensor(trial, F32, 2 * pairs + 4, 2, rows);
    node->src[0] = tensor(trial, F32, 2 * pairs + 4, 2, rows);
    node->src[1] = tensor(trial, F32, 2 * rows, 1, 1);
    node->params[1].whole = 2 * pairs, node->params[2].whole = mode, node->params[15].whole = 2;
    for (int64_t i = 0; i < 2 * rows; i++) ((uint32_t *)node->src[1]->data)[i] = random_below(trial, 1 << 20);
    Frequency *frequencies = allocate(trial, pairs * (int64_t)sizeof *frequencies);
    for (int i = 0; i < pairs; i++) frequencies[i] = (Frequency){0.159 / (1 + i * i * i), 1.1f, i % 2};
    void *angles = allocate(trial, 8 * pairs * rows);
    run(trial, rope_angles, node, frequencies, angles);
    run(trial, kernel, node, NULL, angles);
}

RARELY_RUN static void try_recurrent(Trial *trial, int64_t rows, int64_t n, int64_t taps) {
    int64_t heads = 2;
    Tensor *node = tensor(trial, F32, n, rows, 1);
    node->src[0] = tensor(trial, F32, rows + taps - 1, n, 1);
    node->src[1] = tensor(trial, F32, taps, n, 1);
    run(trial, ssm_conv, node, NULL, NULL);

    node = tensor(trial, F32, n * heads, rows + n, 1);
    for (int i = 0; i < 5; i++) node->src[i] = tensor(trial, F32, i < 3 ? n : 1, heads, rows);
    node->src[5] = tensor(trial, F32, n, n, heads);
    /* Make the state decay; otherwise it would grow without bound. */
    for (int64_t i = 0; i < heads * rows; i++) ((float *)node->src[3]->data)[i] -= 8;
    run(trial, gated_delta_net, node, NULL, NULL);
}

/* Create a tensor for two sequences, with random values between 0 and `limit`. */
RARELY_RUN static Tensor *two_sequences(Trial *trial, int64_t ne0, int64_t ne1, int64_t ne2, float limit) {
    Tensor *t = tensor(trial, F32, ne0, ne1, 2 * ne2);
    for (float *x = (float *)t->data; x < (float *)(t->data + t->nb[3]); x++) *x = (*x + 4) * limit / 8;
    t->ne[2] = ne2, t->ne[3] = 2, t->nb[3] /= 2;
    return t;
}

RARELY_RUN static void try_channel_delta_net(Trial *trial, int64_t rows, int64_t n, int64_t heads) {
    Tensor *node = tensor(trial, F32, n * heads, rows + n, 2);
    node->src[0] = two_sequences(trial, n, 1, rows, 1);
    node->src[1] = two_sequences(trial, n, heads, rows, 0.15f);
    node->src[2] = two_sequences(trial, n, heads, rows, 3);
    node->src[3] = two_sequences(trial, n, heads, rows, -1);
    node->src[4] = two_sequences(trial, 1, heads, rows, 1);
    node->src[5] = two_sequences(trial, n, n, heads, -1);
    run(trial, channel_delta_net, node, NULL, NULL);
}

RARELY_RUN static void try_ssm_scan(Trial *trial, int64_t rows, int64_t n, int64_t height, int64_t decays) {
    int64_t heads = 4, groups = 2;
    Tensor *node = tensor(trial, F32, height * heads, rows + n, 2);
    node->src[0] = two_sequences(trial, n, height, heads, 1);
    node->src[1] = two_sequences(trial, height, heads, rows, -1);
    node->src[2] = tensor(trial, F32, heads, rows, 2);
    node->src[3] = two_sequences(trial, decays, heads, 1, -1);
    for (int i = 4; i < 6; i++) node->src[i] = two_sequences(trial, n, groups, rows, 1);
    node->src[6] = tensor(trial, F32, 2, 1, 1);
    for (int32_t i = 0; i < 2; i++) ((int32_t *)node->src[6]->data)[i] = 1 - i;
    run(trial, ssm_scan, node, NULL, NULL);
}

/* Run DeepSeek's hyper-connections, or Qwen's, which are gated and do not mix their streams. */
RARELY_RUN static void try_hyper_connections(Trial *trial, int64_t rows, int64_t width, int is_gated) {
    Tensor *mixing = tensor(trial, F32, 4, 4, rows);
    for (int i = 0; i < 3; i++) mixing->src[i] = tensor(trial, F32, 24, rows, 1);
    mixing->params[0].real = 1e-6f, mixing->params[1].whole = 5;
    run(trial, stream_mixing, mixing, NULL, NULL);

    Tensor *merged = tensor(trial, F32, width, rows, 1), *weights = tensor(trial, F32, 4, rows, 1);
    merged->src[0] = tensor(trial, F32, width, 4, rows);
    merged->src[1] = is_gated ? tensor(trial, F32, width, 4, rows) : weights;
    merged->params[0].real = 0.3f, merged->params[1].whole = is_gated;
    run(trial, merge_streams, merged, NULL, NULL);

    Tensor *node = tensor(trial, F32, width, 4, rows);
    node->src[0] = merged, node->src[1] = merged->src[0], node->src[2] = weights;
    node->src[3] = is_gated ? NULL : mixing;
    run(trial, update_streams, node, NULL, NULL);
}

RARELY_RUN static void try_logarithm(Trial *trial, int64_t rows) {
    Tensor *node = tensor(trial, F32, 19, rows, 1);
    node->src[0] = node;
    for (int64_t i = 0; i < 19 * rows; i++) ((uint32_t *)node->data)[i] = random_below(trial, bits_of(INFINITY));
    run(trial, unary_log, node, NULL, NULL);
}

#define AFRESH(call) (trial->free = trial->memory, call)

/* These are the ggml IDs of `COMMON_TYPES` in packed.py. */
static const int COMMON_TYPES[] = {12, 13, 14, 23, 8, 6, 2, 20, 39, 0, 1, 30};
enum { COMMON_TYPE_COUNT = sizeof COMMON_TYPES / sizeof *COMMON_TYPES };

RARELY_RUN static void try_weights(Trial *trial, int type, int64_t rows) {
    AFRESH(try_product(trial, type, rows, 1));
    AFRESH(try_product(trial, type, (rows + 3) / 4, 3));
}

RARELY_RUN static void try_further_weights(Trial *trial, int64_t rows) {
    for (int type = 0; type < MOST_TYPES; type++) {
        int is_common = 0;
        for (int i = 0; i < COMMON_TYPE_COUNT; i++) is_common |= type == COMMON_TYPES[i];
        if (format_of(type) && !is_common) try_weights(trial, type, rows);
    }
}

RARELY_RUN static void try_common(Trial *trial, int64_t rows) {
    static Kernel *const on_rows[] = {
        rms_norm, norm, l2_norm, binary_mul, soft_max, argsort, swiglu, geglu, swiglu_oai,
        unary_sigmoid, unary_silu, unary_gelu, unary_softplus, unary_tanh, unary_exp,
    };
    static Kernel *const round_once[] = {
        binary_add, binary_sub, binary_mul, binary_div, add_id, unary_sqr, unary_sqrt, reglu, scale_by,
    };
    for (int i = 0; i < COMMON_TYPE_COUNT; i++) try_weights(trial, COMMON_TYPES[i], rows);
    AFRESH(try_attention(trial, F16, rows, 3, 16, 0));
    AFRESH(try_attention(trial, F16, (rows + 3) / 4, 3, 80, 5));
    for (size_t i = 0; i < sizeof on_rows / sizeof *on_rows; i++) AFRESH(try_on_rows(trial, on_rows[i], rows, 83));
    AFRESH(try_on_rows(trial, sum_rows, rows, 1));
    AFRESH(try_on_rows(trial, top_k, rows, 5));
    AFRESH(try_rope(trial, rope, rows, 0));
    AFRESH(try_rope(trial, rope, rows, 2));
    AFRESH(try_recurrent(trial, rows, 35, 3));
    AFRESH(try_recurrent(trial, rows, 128, 4));
    for (size_t i = 0; i < sizeof round_once / sizeof *round_once; i++)
        AFRESH(try_rounding_once(trial, round_once[i], rows));
}

RARELY_RUN static void try_further_operators(Trial *trial, int64_t rows) {
    int64_t few = (rows + 7) / 8;
    AFRESH(try_on_rows(trial, scale_with_bias, rows, 83));
    AFRESH(try_on_rows(trial, swiglu_clamp, rows, 83));
    AFRESH(try_on_rows(trial, mean_rows, rows, 1));
    AFRESH(try_logarithm(trial, rows));
    AFRESH(try_rope(trial, rope_back, few, 0));
    AFRESH(try_rope(trial, rope_back, few, 2));
    AFRESH(try_hyper_connections(trial, few, 531, 0));
    AFRESH(try_hyper_connections(trial, few, 83, 1));
    AFRESH(try_channel_delta_net(trial, few, 35, 2));
    AFRESH(try_channel_delta_net(trial, 2, 128, 1));
    AFRESH(try_ssm_scan(trial, few, 19, 35, 19));
    AFRESH(try_ssm_scan(trial, few, 128, 3, 1));
}

RARELY_RUN static void try_q8_kv(Trial *trial, int64_t rows) {
    AFRESH(try_storing(trial, rows, 128));
    AFRESH(try_attention(trial, Q8_0, rows, 1, 32, 0));
    AFRESH(try_attention(trial, Q8_0, (rows + 7) / 8, 2, 96, 5));
    /* In the common suite, no head size is a whole number of blocks. */
    AFRESH(try_attention(trial, F16, 1, 1 + rows % 4, 96, 0));
}

RARELY_RUN static void try_head_products(Trial *trial, int64_t rows) {
    AFRESH(try_head_product(trial, Q8_0, rows, 3, 3));
    AFRESH(try_head_product(trial, COMMON_TYPES[rows % COMMON_TYPE_COUNT], (rows + 7) / 8, 4, 2));
}

RARELY_RUN static void try_indexer(Trial *trial, int64_t rows) {
    AFRESH(try_scoring(trial, F16, rows, 2, 19, 61));
    AFRESH(try_scoring(trial, Q8_0, 2, 1 + rows % 11, 64, 55));
    AFRESH(try_scoring(trial, F32, 3, 5, 17, 400));
    AFRESH(try_storing(trial, 1, 128)); /* Indexers use the Hadamard rotation with any type of cache. */
    AFRESH(try_ranking(trial, top_k, 900 + rows, 9 * rows));
    AFRESH(try_ranking(trial, argsort, 300 + rows, 300 + rows));
    AFRESH(try_ranking(trial, max_pool, 300, rows));
}

EXPORT uint64_t fingerprint(int suite, int64_t rows, int threads, char memory[FINGERPRINT_BYTES]) {
    Trial trial = {memory, memory, (uint64_t)rows, 0, threads, NULL};
    if (suite == SUITE_COMMON) try_common(&trial, rows);
    if (suite == SUITE_FURTHER_WEIGHTS) try_further_weights(&trial, rows);
    if (suite == SUITE_Q8_KV) try_q8_kv(&trial, rows);
    if (suite == SUITE_HEAD_PRODUCTS) try_head_products(&trial, rows);
    if (suite == SUITE_SPARSE_ATTENTION) try_selection(&trial, rows);
    if (suite == SUITE_INDEXER) try_indexer(&trial, rows);
    if (suite == SUITE_FURTHER_OPERATORS) try_further_operators(&trial, rows);
    return trial.hash;
}

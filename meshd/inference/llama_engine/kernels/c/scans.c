/* Recurrent scans in which each column of a head's state may have its own decay: Kimi Delta Attention and Mamba.
 *
 * Tokens are applied one at a time, and only the state passes from one to the next, so the results do not depend on how
 * a sequence is split into passes. A result holds all outputs, followed by all new states. As in operators.c, the code
 * is the same for every CPU, and so is its own reference implementation.
 */
#include "operators.h"
#include "row_maths.h"

/* The rows of a state are independent, so a task runs a band of this many through all tokens, within the L1 cache. */
enum { BAND = 32 };
/* This many rows are computed together, which hides the latency of their sums. */
enum { GROUP = 4 };

/* One task's rows of a state. They are read from `old`, which equals `state` after the first token. */
typedef struct {
    int64_t sequence, head, first, rows, width;
    const float *old;
    float *state;
    float *outputs; /* This points to the band's outputs for the next token. */
    int64_t outputs_per_token;
} Band;

INLINE int64_t bands_per_head(const Tensor *values) { return round_up(values->ne[0], BAND) / BAND; }
INLINE int64_t band_count(const Tensor *values) { return bands_per_head(values) * values->ne[1] * values->ne[3]; }

/* Return a task's band, with `old` unset. `values` has the shape of the outputs: [state rows, heads, tokens,
 * sequences]. */
INLINE Band band_of(const Tensor *node, const Tensor *values, int64_t width, int64_t task) {
    int64_t height = values->ne[0], heads = values->ne[1], tokens = values->ne[2], bands = bands_per_head(values);
    int64_t first = task % bands * BAND, head = task / bands % heads, sequence = task / bands / heads;
    float *outputs = (float *)node->data, *states = outputs + height * rows_of(values);
    return (Band){
        .sequence = sequence, .head = head, .first = first, .rows = smaller(BAND, height - first), .width = width,
        .state = states + ((sequence * heads + head) * height + first) * width,
        .outputs = outputs + (sequence * tokens * heads + head) * height + first, .outputs_per_token = heads * height,
    };
}

NO_INLINE void exponentials(float *y, const float *x, float factor, int64_t n) {
    ELEMENTWISE for (int64_t i = 0; i < n; i++) y[i] = exponential(x[i] * factor);
}

/* Prefetch the next token's row. The CPU does not predict these reads, because the tokens are pages apart. */
INLINE void prefetch(const void *row, int64_t stride, int64_t n) {
    NO_UNROLL for (int64_t i = 0; i < n; i += 16) __builtin_prefetch((const char *)row + stride + 4 * i);
}

/* sums += a * b, with a single rounding. */
INLINE void accumulate(Sums *sums, const Sums *a, const Sums *b) {
#ifdef __clang__
    *sums = __builtin_elementwise_fma(*a, *b, *sums);
#else
    for (int i = 0; i < 16; i++) (*sums)[i] = fused((*a)[i], (*b)[i], (*sums)[i]);
#endif
}

/* One token's change to a band: row j becomes row * decays + key * (amounts[j] * rate). */
typedef struct { const float *decays, *key, *amounts; float rate; } Update;

/* Multiply `count` of a band's rows by `query` and `scale`, after applying the `update` if there is one. */
INLINE void sweep_rows(Band band, int64_t first, int count, const Update *update, const float *query, float scale,
                       float *products) {
    int64_t n = band.width;
    Sums sums[GROUP];
    float amounts[GROUP];
    UNROLL for (int j = 0; j < count; j++) {
        sums[j] = (Sums){0};
        amounts[j] = update ? update->amounts[first + j] * update->rate : 0;
    }
    NO_UNROLL for (int64_t i = 0; i + 16 <= n; i += 16) {
        Sums rows[GROUP];
        /* A pass's first token finds the state in main memory, and interleaved rows defeat the CPU's prefetcher. */
        if (band.old != band.state) {
            UNROLL for (int j = 0; j < count; j++) {
                int64_t ahead = (first + 2 * GROUP) * n + count * i + 16 * j;
                __builtin_prefetch(band.old + ahead);
                if (update) __builtin_prefetch(band.state + ahead);
            }
        }
        UNROLL for (int j = 0; j < count; j++) {
            rows[j] = *(const Sums *)(band.old + (first + j) * n + i);
            if (update) {
                Sums amount = amounts[j] - (Sums){0};
                rows[j] *= *(const Sums *)(update->decays + i);
                accumulate(rows + j, (const Sums *)(update->key + i), &amount);
            }
            accumulate(sums + j, rows + j, (const Sums *)(query + i));
        }
        UNROLL for (int j = 0; j < count; j++)
            if (update) *(Sums *)(band.state + (first + j) * n + i) = rows[j];
    }
    float rest = 0;
    /* Only a single row may have a width that is not a multiple of 16. */
    if (count == 1) {
        NO_UNROLL for (int64_t i = n - n % 16; i < n; i++) {
            float value = band.old[first * n + i];
            if (update) {
                value = fused(update->key[i], amounts[0], value * update->decays[i]);
                band.state[first * n + i] = value;
            }
            rest = fused(value, query[i], rest);
        }
    }
    UNROLL for (int j = 0; j < count; j++) products[first + j] = (total(sums + j) + rest) * scale;
}

INLINE void sweep(Band band, const Update *update, const float *query, float scale, float *products) {
    int64_t row = 0, grouped = band.width % 16 ? 0 : band.rows - band.rows % GROUP;
    NO_UNROLL for (; row < grouped; row += GROUP) sweep_rows(band, row, GROUP, update, query, scale, products);
    NO_UNROLL for (; row < band.rows; row++) sweep_rows(band, row, 1, update, query, scale, products);
}

/* Advance a band by one token, and write its outputs. */
NO_INLINE void advance(Band *band, Update update, const float *query, float scale) {
    sweep(*band, &update, query, scale, band->outputs);
    band->old = band->state;
    band->outputs += band->outputs_per_token;
}

/* Compute the difference between each of a token's `values` and what the decayed state predicts for its key. */
NO_INLINE void prediction_errors(float *errors, const Band *band, const float *decays, const float *key,
                                 const float *values) {
    _Alignas(64) float decayed_key[MAX_STATE_WIDTH];
    int64_t n = band->width, rows = band->rows;
    ELEMENTWISE for (int64_t i = 0; i < n; i++) decayed_key[i] = key[i] * decays[i];
    sweep(*band, NULL, decayed_key, 1, errors);
    ELEMENTWISE for (int64_t j = 0; j < rows; j++) errors[j] = values[j] - errors[j];
}

/* Apply the gated delta rule with a gate per key channel (Kimi Linear, 2025). */
KERNEL(channel_delta_net) {
    const Tensor *node = call->node, *q = node->src[0], *k = node->src[1], *v = node->src[2];
    const Tensor *gates = node->src[3], *betas = node->src[4], *states = node->src[5];
    int64_t n = v->ne[0];
    float scale = 1 / __builtin_sqrtf((float)n);
    _Alignas(64) float decays[MAX_STATE_WIDTH], errors[BAND];
    FOR_SHARE(task, band_count(v)) {
        Band band = band_of(node, v, n, task);
        int64_t head = band.head, sequence = band.sequence;
        int64_t query_head = head % q->ne[1], query_sequence = sequence / (v->ne[3] / q->ne[3]);
        int64_t key_head = head % k->ne[1], key_sequence = sequence / (v->ne[3] / k->ne[3]);
        band.old = row_at(states, band.first, head, sequence);
        for (int64_t token = 0; token < v->ne[2]; token++) {
            const float *query = row_at(q, query_head, token, query_sequence);
            const float *key = row_at(k, key_head, token, key_sequence), *gate = row_at(gates, head, token, sequence);
            const float *values = (const float *)row_at(v, head, token, sequence) + band.first;
            float beta = *(const float *)row_at(betas, head, token, sequence);
            prefetch(query, q->nb[2], n);
            exponentials(decays, gate, 1, n);
            prefetch(key, k->nb[2], n);
            prediction_errors(errors, &band, decays, key, values);
            prefetch(gate, gates->nb[2], n);
            prefetch(values, v->nb[2], band.rows);
            advance(&band, (Update){decays, key, errors, beta}, query, scale);
        }
    }
}

/* Apply the selective scan (Gu and Dao, 2023), whose operands have the paper's names. `a` has a value per column in
 * Mamba 1, and per head in Mamba 2. `cells` selects each sequence's state; the results for a missing one are NaN. */
KERNEL(ssm_scan) {
    const Tensor *node = call->node, *states = node->src[0], *x = node->src[1], *dt = node->src[2], *a = node->src[3];
    const Tensor *b = node->src[4], *c = node->src[5];
    const int32_t *cells = (const int32_t *)node->src[6]->data;
    int64_t n = states->ne[0], heads_per_group = x->ne[1] / b->ne[1];
    _Alignas(64) float decays[MAX_STATE_WIDTH];
    FOR_SHARE(task, band_count(x)) {
        Band band = band_of(node, x, n, task);
        int64_t head = band.head, sequence = band.sequence, group = head / heads_per_group;
        int has_state = cells[sequence] >= 0 && cells[sequence] < states->ne[3];
        band.old = row_at(states, band.first, head, has_state ? cells[sequence] : 0);
        for (int64_t token = 0; token < x->ne[2]; token++) {
            float step = has_state ? softplus_of(((const float *)row_at(dt, token, sequence, 0))[head]) : NAN;
            exponentials(decays, row_at(a, head, 0, 0), step, a->ne[0]);
            if (a->ne[0] == 1) {
                float decay = decays[0];
                ELEMENTWISE for (int64_t i = 0; i < n; i++) decays[i] = decay;
            }
            const float *inputs = (const float *)row_at(x, head, token, sequence) + band.first;
            Update update = {decays, row_at(b, group, token, sequence), inputs, step};
            prefetch(inputs, x->nb[2], band.rows);
            advance(&band, update, row_at(c, group, token, sequence), 1);
        }
    }
}

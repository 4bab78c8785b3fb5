/* The scalar reference implementation of matrix multiplication, on weights in their GGUF layout.
 *
 * It replaces products.c in the `scalar` build, which every other build must match bit for bit. The scalar build is far
 * too slow to serve a model.
 */
#include "formats/formats.h"
#include "planes.h"

static float scale_of(const Format *format, Block block, int i) {
    float d = format->scale ? format->scale(block, i) : half_at(block.bytes + format->head_at);
    return d / (float)(1 << format->halvings);
}

/* Return `out` plus the dot product of one block. Inputs are quantised to 8 bits, in groups of 256 for 256-weight
 * blocks and otherwise of 32. Weights that share a float scale are summed exactly, and those sums are added in
 * order. */
static float add_block(const Format *format, Block block, const Weight *weights, const float *x, float out) {
    int rounded_together = format->values == SPAN ? SPAN : GROUP;
    int scaled_together = format->values == SPAN ? SPAN : format->part;
    float input_scale = 0;
    int8_t bytes[SPAN];
    for (int first = 0; first < format->values; first += scaled_together) {
        if (first % rounded_together == 0) input_scale = round_to_bytes(x + first, rounded_together, bytes + first);
        int32_t sum = 0, minimums = 0;
        for (int i = first; i < first + scaled_together; i++) {
            sum += weights[i].whole * bytes[i];
            minimums += weights[i].minimum * bytes[i];
        }
        out = fused((float)sum, scale_of(format, block, first) * input_scale, out);
        if (!format->minimum_sign) continue;
        float minimum_scale = half_at(block.bytes + format->head_at + 2) * (float)format->minimum_sign;
        out = fused((float)minimums, minimum_scale * input_scale, out);
    }
    return out;
}

/* Return a dot product with float weights, without quantising the inputs. Each group of 32 terms is summed in order,
 * and so are the group sums. */
static float float_dot(const Format *format, Block block, const float *x, int64_t width) {
    float out = 0;
    for (int64_t at = 0; at < width; at += GROUP) {
        float sum = 0;
        for (int64_t i = at; i < smaller(at + GROUP, width); i++, block.bytes += format->size)
            sum = fused(scale_of(format, block, 0), x[i], sum);
        out += sum;
    }
    return out;
}

EXPORT void pack(int type, int64_t width, int64_t height, const uint8_t *rows, int64_t first, int64_t count,
                 uint8_t *packed) {
    int64_t size = bytes_in(format_of(type), width);
    for (int64_t i = 0; i < count; i++) {
        int64_t row = (first + i) / height * round_up(height, PACKED_ROWS) + (first + i) % height;
        for (int64_t at = 0; at < size; at++) packed[row * size + at] = rows[i * size + at];
    }
}

EXPORT int64_t product_scratch(UNUSED int type, UNUSED int64_t width, UNUSED int64_t rows, UNUSED int64_t threads) {
    return 0;
}

KERNEL(quantize) { (void)call, (void)thread, (void)threads; }

static int64_t matrix_of_row(const Tensor *node, int64_t row) {
    return node->src[2] ? expert_of(node, row) : matrix_of_plane(node, row / node->ne[1]);
}

/* Compute column `output` for all rows that use `matrix`. The column's weights start at `block`. */
static void multiply_rows(const Tensor *node, int64_t matrix, int64_t output, Block block) {
    const Format *format = format_of(node->src[0]->type);
    int64_t width = node->src[0]->ne[0], height = node->src[0]->ne[1];
    float *out = (float *)node->data + output;
#define EACH_ROW for (int64_t row = 0; row < rows_of(node); row++) if (matrix_of_row(node, row) == matrix)
    EACH_ROW out[row * height] = format->values == 1 ? float_dot(format, block, input_of(node, row), width) : 0;
    for (int64_t at = 0; format->values > 1 && at < width; at += format->values, block.bytes += format->size) {
        Weight weights[SPAN];
        for (int i = 0; i < format->values; i++) weights[i] = format->weight(block, i);
        EACH_ROW out[row * height] = add_block(format, block, weights, input_of(node, row) + at, out[row * height]);
    }
#undef EACH_ROW
}

KERNEL(multiply) {
    const Tensor *node = call->node, *weights = node->src[0];
    int64_t height = weights->ne[1], row_size = bytes_in(format_of(weights->type), weights->ne[0]);
    FOR_SHARE(output, height) {
        for (int64_t row = 0; row < rows_of(node); row++) ((float *)node->data)[row * height + output] = NAN;
        for (int64_t matrix = 0; matrix < planes_of(weights); matrix++) {
            int64_t at = (matrix * round_up(height, PACKED_ROWS) + output) * row_size;
            multiply_rows(node, matrix, output, (Block){(const uint8_t *)call->operand + at, call->grid});
        }
    }
}

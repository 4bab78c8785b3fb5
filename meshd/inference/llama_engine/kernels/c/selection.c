/* Lists the KV cells that each row of sparse attention has selected, so that `attend` reads no others.
 *
 * The cells are listed in the order of the mask's columns. The sums in `attend` therefore depend neither on the order
 * of the indexer's scores nor on the masked columns in between. This file has no float arithmetic, so the scalar build
 * uses it too.
 */
#include "selection.h"

enum { WORD_BITS = 32 };

/* Return a word with one set bit for each visible column among the first `count`. */
INLINE uint32_t visible_bits(const uint16_t *mask, int count) {
    uint32_t bits = 0;
    for (int i = 0; i < count; i++) bits |= (uint32_t)(mask[i] != MASKED_HALF) << i;
    return bits;
}

KERNEL(list_cells) {
    const Tensor *queries = call->node->src[0], *masks = call->node->src[3];
    const Selection selection = *(const Selection *)call->operand;
    int64_t rows = queries->ne[1], columns = masks->ne[0];
    FOR_SHARE(row, rows * queries->ne[3]) {
        const uint16_t *mask = row_at(masks, row % rows, 0, row / rows);
        int64_t first_cell = row / rows * selection.slice_step;
        int64_t begin = row * selection.capacity, end = begin;
        for (int64_t column = 0; column < columns; column += WORD_BITS) {
            int count = (int)smaller(columns - column, WORD_BITS);
            /* The constant count lets the compiler vectorise the usual case. */
            uint32_t bits = count == WORD_BITS ? visible_bits(mask + column, WORD_BITS)
                                               : visible_bits(mask + column, count);
            for (; bits && end < begin + selection.capacity; bits &= bits - 1)
                selection.cells[end++] = (int32_t)(first_cell + (column + __builtin_ctz(bits)) * selection.column_step);
        }
        selection.sees[row][0] = (int32_t)begin;
        selection.sees[row][1] = (int32_t)end;
    }
}

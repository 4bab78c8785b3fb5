/* Weight types for models that were trained with binary or ternary weights. */
#pragma once
#include "format.h"

#define TERNARY_FORMATS(X) X(Q1_0, 41) X(Q2_0, 42) X(TQ2_0, 35) X(TQ1_0, 34)

/* ---- Q1_0: [ d 2 ]  bits 16 ---- */

INLINE Weight q1_0_weight(Block block, int i) { return (Weight){2 * bits_at(block, 2, i, 1) - 1, 0}; }

INLINE void q1_0_arrange(Body body) {
    NO_UNROLL for (int at = 0; at < 4; at++) body[at] = spread_bits(body[at]);
}

INLINE void q1_0_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    EACH_K codes[k] = spread_bits_of(word(blocks, group), k, 1);
}

static const Format Q1_0_FORMAT = {
    .values = 128, .size = 18, .head = 2, .part = 32, .weight = q1_0_weight,
    .bits = 2, .bias = 1, .arrange = q1_0_arrange, .unpack = q1_0_unpack,
};

/* ---- Q2_0: [ d 2 ]  pairs of bits, in the order of the weights 16 ---- */

INLINE Weight q2_0_weight(Block block, int i) { return (Weight){bits_at(block, 2, 2 * i, 2) - 1, 0}; }

INLINE void q2_0_arrange(Body body) {
    NO_UNROLL for (int at = 0; at < 4; at++) body[at] = spread_pairs(body[at]);
}

INLINE void two_bit_unpack(Blocks blocks, uint32_t group, words codes[8]) { unpack_pairs(blocks, 0, group, codes); }

static const Format Q2_0_FORMAT = {
    .values = 64, .size = 18, .head = 2, .part = 32, .weight = q2_0_weight,
    .bits = 2, .bias = 1, .arrange = q2_0_arrange, .unpack = two_bit_unpack,
};

/* ---- TQ2_0: pairs of bits 64  [ d 2 ] ---- */

INLINE Weight tq2_0_weight(Block block, int i) { return (Weight){pair_at(block, 0, i) - 1, 0}; }
INLINE words scales_of_one(UNUSED Blocks blocks, UNUSED int four) { return (words){0} + BYTES; }

static const Format TQ2_0_FORMAT = {
    .values = 256, .size = 66, .head = 2, .head_at = 64, .part = 32, .weight = tq2_0_weight,
    .bits = 2, .bias = 1, .arrange = arrange_pairs, .unpack = two_bit_unpack, .part_scales = scales_of_one,
};

/* ---- TQ1_0: five digits a byte 32 | five digits a byte 16 | four digits a byte 4  [ d 2 ] ----
 * A byte is a fraction of 256, and its digits are those to the base 3. A field's first digits come first. */

typedef struct { uint32_t at; uint8_t power; } Digit;

INLINE Digit digit_of(uint32_t i) {
    static const uint8_t powers[5] = {1, 3, 9, 27, 81};
    if (i < 160) return (Digit){i % 32, powers[i / 32]};
    if (i < 240) return (Digit){32 + i % 16, powers[(i - 160) / 16]};
    return (Digit){48 + i % 4, powers[(i - 240) / 4]};
}

INLINE Weight tq1_0_weight(Block block, int i) {
    Digit digit = digit_of(i);
    return (Weight){(uint8_t)(block.bytes[digit.at] * digit.power) * 3 / 256 - 1, 0};
}

INLINE void tq1_0_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    EACH_K {
        Digit digit = digit_of(GROUP * group + 4 * k);
        octets fraction = (octets)word(blocks, digit.at / 4) * digit.power;
        codes[k] = (words)-((fraction > 85) + (fraction > 170)); /* A true vector comparison yields -1. */
    }
}

static const Format TQ1_0_FORMAT = {
    .values = 256, .size = 54, .head = 2, .head_at = 52, .part = 32, .weight = tq1_0_weight,
    .bits = 2, .bias = 1, .unpack = tq1_0_unpack, .part_scales = scales_of_one,
};

/* I-quants: blocks of 256 weights of 1 to 3 bits, in which each 4 or 8 weights are stored as an index into a codebook,
 * the type's *grid*.
 *
 * grids.py supplies a grid as words of eight nibbles. Each nibble is the rank of a magnitude. An 8-weight entry uses
 * the low nibbles of a word's bytes, followed by the high nibbles. A 4-weight entry uses the low nibbles, or the high
 * nibbles from entry 256 onwards. A part's scale is 2s + 1, where s is the stored value.
 */
#pragma once
#include "format.h"

#define GRID_FORMATS(X) \
    X(IQ3_S, 21) X(IQ3_XXS, 18) X(IQ2_S, 22) X(IQ2_XS, 17) X(IQ2_XXS, 16) X(IQ1_S, 19) X(IQ1_M, 29)

enum { SIGN = 8 }; /* This is added to the rank of a negative weight. */

/* Return the magnitude rank of weight i in a codebook entry of 8 or of 4 weights. */
INLINE int rank_of_8(Block block, int index, int i) { return block.grid[index] >> (i % 4 * 8 + i / 4 % 2 * 4) & 15; }
INLINE int rank_of_4(Block block, int index, int i) { return rank_of_8(block, index % 256, index / 256 * 4 + i % 4); }

/* Return the sign of weight i. Only `seven` of eight signs are stored; the eighth makes the number of negative weights
 * even. */
INLINE int even_sign(int seven, int i) { return i % 8 < 7 ? seven >> i % 8 & 1 : __builtin_parity(seven); }

INLINE Weight scaled(int stored_scale, int value) { return (Weight){(2 * stored_scale + 1) * value, 0}; }
INLINE words odd_scales(words stored) { return stored << 1 | BYTES; }

/* Unpack 4-bit scales, starting at word `at`. */
INLINE words nibble_scales(Blocks blocks, int at, int four) {
    return odd_scales(fields_as_bytes(word(blocks, at + four / 2) >> four % 2 * 16, 4));
}

/* Unpack scales from the top nibbles of words that are `step` apart. */
INLINE words top_nibble_scales(Blocks blocks, int at, int step, int four) {
    words stored = {0};
    UNROLL for (int i = 0; i < 4; i++) stored |= word(blocks, at + (4 * four + i) * step) >> 28 << 8 * i;
    return odd_scales(stored);
}

/* Apply `spread_bits` to a word with four sets of seven signs. Its top nibble is kept in place of the eighth signs. */
INLINE words spread_sevens(words sevens) {
    words eights = {0};
    UNROLL for (int l = 0; l < 4; l++) eights |= (sevens >> 7 * l & 127) << 8 * l;
    return spread_bits(eights) | sevens >> 28 << 28;
}

/* Fill in the eighth (parity) signs in a result of `spread_sevens`. */
INLINE words even_signs(words spread) {
    words parities = spread ^ spread << 16;
    parities ^= parities << 8;
    parities ^= parities << 4;
    return spread ^ (parities & 0xf0000000);
}

/* Return the codebook words indexed by byte `at` of the body. */
INLINE words entries_at(Blocks blocks, uint32_t at) {
    return gather_by_bytes(blocks.grid, blocks.body + at / 4 * 4 * LANES, at % 4);
}

/* Gather a group's four codebook words. Each index takes its low byte from `low` and its high byte from `high`. */
INLINE void gather_wide(Blocks blocks, words low, words high, words entries[4]) {
    words indices[2] = {(low & 0x00ff00ff) | (high << 8 & 0xff00ff00), (low >> 8 & 0x00ff00ff) | (high & 0xff00ff00)};
    __asm__("" : "+m"(indices)); /* Reading the indices from memory is faster than extracting vector lanes. */
    UNROLL for (int l = 0; l < 4; l++) entries[l] = gather_by_shorts(blocks.grid, indices + l % 2, l / 2);
}

/* ---- IQ3_S: [ d 2 ]  indices 64 | their ninth bits 8 | signs 32 | scales 4 ---- */

INLINE Weight iq3_s_weight(Block block, int i) {
    int magnitude = 2 * rank_of_4(block, block.bytes[2 + i / 4] | bits_at(block, 66, i / 4, 1) << 8, i) + 1;
    return scaled(bits_at(block, 106, i / 32 * 4, 4), bits_at(block, 74, i, 1) ? -magnitude : magnitude);
}

INLINE void iq3_s_arrange(Body body) {
    NO_UNROLL for (int at = 18; at < 26; at++) body[at] = spread_bits(body[at]);
}

INLINE void iq3_s_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    static const int8_t code_of[16] = {8, 9, 10, 11, 12, 13, 14, 15, 7, 6, 5, 4, 3, 2, 1, 0};
    words ninth_bits = word(blocks, 16 + group / 4) >> group % 4 * 8, signs = word(blocks, 18 + group);
    EACH_K {
        words ranks = entries_at(blocks, 8 * group + k) >> (shifted_left(ninth_bits, 2 - k) & 4);
        codes[k] = look_up(code_of, 0, low_nibbles_to_look_up(ranks) | spread_bits_of(signs, k, 3));
    }
}

INLINE words iq3_s_scales(Blocks blocks, int four) { return nibble_scales(blocks, 26, four); }

static const Format IQ3_S_FORMAT = {
    .values = 256, .size = 110, .head = 2, .part = 32, .grid_bits = 0x77777777, .weight = iq3_s_weight,
    .bits = 4, .doublings = 1, .bias = 15,
    .arrange = iq3_s_arrange, .unpack = iq3_s_unpack, .part_scales = iq3_s_scales,
};

/* ---- IQ3_XXS: [ d 2 ]  indices 64 | for each group, 28 signs and a scale 4 ---- */

static const int8_t IQ3_XXS_VALUES[16] = {2, 6, 10, 14, 18, 22, 26, 31, -2, -6, -10, -14, -18, -22, -26, -31};
enum { IQ3_XXS_BIAS = 31 };

INLINE Weight iq3_xxs_weight(Block block, int i) {
    int at = 66 + i / 32 * 4, sign = even_sign(bits_at(block, at, i / 8 % 4 * 7, 7), i);
    return scaled(bits_at(block, at, 28, 4), IQ3_XXS_VALUES[rank_of_4(block, block.bytes[2 + i / 4], i) + SIGN * sign]);
}

INLINE void iq3_xxs_arrange(Body body) {
    NO_UNROLL for (int at = 16; at < 24; at++) body[at] = spread_sevens(body[at]);
}

INLINE void iq3_xxs_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    words signs = even_signs(word(blocks, 16 + group));
    EACH_K {
        words ranks = entries_at(blocks, 8 * group + k);
        codes[k] = look_up(IQ3_XXS_VALUES, IQ3_XXS_BIAS, ranks | spread_bits_of(signs, k, 3));
    }
}

INLINE words iq3_xxs_scales(Blocks blocks, int four) { return top_nibble_scales(blocks, 16, 1, four); }

static const Format IQ3_XXS_FORMAT = {
    .values = 256, .size = 98, .head = 2, .part = 32, .halvings = 1, .grid_bits = 0x07070707, .weight = iq3_xxs_weight,
    .bits = 6, .bias = IQ3_XXS_BIAS,
    .arrange = iq3_xxs_arrange, .unpack = iq3_xxs_unpack, .part_scales = iq3_xxs_scales,
};

/* ---- IQ2_S: [ d 2 ]  indices 32 | signs 32 | the indices' two high bits 8 | scales 8 ---- */

static const int8_t IQ2_VALUES[16] = {8, 25, 43, [SIGN] = -8, -25, -43};
enum { IQ2_BIAS = 43 };

INLINE Weight iq2_s_weight(Block block, int i) {
    int rank = rank_of_8(block, block.bytes[2 + i / 8] | bits_at(block, 66, i / 8 * 2, 2) << 8, i);
    return scaled(bits_at(block, 74, i / 16 * 4, 4), IQ2_VALUES[rank + SIGN * bits_at(block, 34, i, 1)]);
}

INLINE void iq2_codes(const words entries[4], words signs, words codes[8]) {
    EACH_K {
        words signed_ranks = entries[k / 2] | (signs << (3 - k / 2) & SIGN * 0x11111111u);
        codes[k] = look_up(IQ2_VALUES, IQ2_BIAS, nibbles(signed_ranks, k % 2));
    }
}

INLINE void iq2_s_arrange(Body body) {
    NO_UNROLL for (int at = 8; at < 16; at++) body[at] = spread_bits(body[at]);
    NO_UNROLL for (int at = 16; at < 18; at++) body[at] = spread_pairs(body[at]);
}

INLINE void iq2_s_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    words entries[4];
    gather_wide(blocks, word(blocks, group), word(blocks, 16 + group / 4) >> group % 4 * 2 & 3 * BYTES, entries);
    iq2_codes(entries, word(blocks, 8 + group), codes);
}

INLINE words iq2_s_scales(Blocks blocks, int four) { return nibble_scales(blocks, 18, four); }

static const Format IQ2_S_FORMAT = {
    .values = 256, .size = 82, .head = 2, .part = 16, .halvings = 3, .grid_bits = 0x33333333, .weight = iq2_s_weight,
    .bits = 7, .bias = IQ2_BIAS, .arrange = iq2_s_arrange, .unpack = iq2_s_unpack, .part_scales = iq2_s_scales,
};

/* ---- IQ2_XS: [ d 2 ]  for each 8 weights, an index of nine bits and seven signs 2 | scales 8 ---- */

INLINE Weight iq2_xs_weight(Block block, int i) {
    int at = 2 + i / 8 * 2, rank = rank_of_8(block, bits_at(block, at, 0, 9), i);
    int sign = even_sign(bits_at(block, at, 9, 7), i);
    return scaled(bits_at(block, 66, i / 16 * 4, 4), IQ2_VALUES[rank + SIGN * sign]);
}

/* Repack each group as one word of low index bytes and one word of signs, whose top nibble holds the ninth index
 * bits. */
INLINE void iq2_xs_arrange(Body body) {
    NO_UNROLL for (int at = 0; at < 16; at += 2) {
        words low = {0}, high = {0};
        UNROLL for (int l = 0; l < 4; l++) {
            words field = body[at + l / 2] >> l % 2 * 16;
            low |= (field & 255) << 8 * l;
            high |= (field >> 8 & 255) << 8 * l;
        }
        body[at] = low;
        body[at + 1] = spread_bits((high >> 1 & 127 * BYTES) | (high & BYTES) << 7);
    }
}

INLINE void iq2_xs_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    words entries[4], signs = word(blocks, 2 * group + 1);
    gather_wide(blocks, word(blocks, 2 * group), fields_as_bytes(signs >> 28, 1), entries);
    iq2_codes(entries, even_signs(signs), codes);
}

INLINE words iq2_xs_scales(Blocks blocks, int four) { return nibble_scales(blocks, 16, four); }

static const Format IQ2_XS_FORMAT = {
    .values = 256, .size = 74, .head = 2, .part = 16, .halvings = 3, .grid_bits = 0x33333333, .weight = iq2_xs_weight,
    .bits = 7, .bias = IQ2_BIAS, .arrange = iq2_xs_arrange, .unpack = iq2_xs_unpack, .part_scales = iq2_xs_scales,
};

/* ---- IQ2_XXS: [ d 2 ]  for each group: indices 4 | 28 signs and a scale 4 ---- */

INLINE Weight iq2_xxs_weight(Block block, int i) {
    int at = 2 + i / 32 * 8, rank = rank_of_8(block, block.bytes[at + i / 8 % 4], i);
    int sign = even_sign(bits_at(block, at + 4, i / 8 % 4 * 7, 7), i);
    return scaled(bits_at(block, at + 4, 28, 4), IQ2_VALUES[rank + SIGN * sign]);
}

INLINE void iq2_xxs_arrange(Body body) {
    NO_UNROLL for (int at = 1; at < 16; at += 2) body[at] = spread_sevens(body[at]);
}

INLINE void iq2_xxs_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    words entries[4];
    UNROLL for (int l = 0; l < 4; l++) entries[l] = entries_at(blocks, 8 * group + l);
    iq2_codes(entries, even_signs(word(blocks, 2 * group + 1)), codes);
}

INLINE words iq2_xxs_scales(Blocks blocks, int four) { return top_nibble_scales(blocks, 1, 2, four); }

static const Format IQ2_XXS_FORMAT = {
    .values = 256, .size = 66, .head = 2, .part = 32, .halvings = 3, .grid_bits = 0x33333333, .weight = iq2_xxs_weight,
    .bits = 7, .bias = IQ2_BIAS, .arrange = iq2_xxs_arrange, .unpack = iq2_xxs_unpack, .part_scales = iq2_xxs_scales,
};

/* ---- IQ1_S: [ d 2 ]  indices 32 | for each group, their three high bits, a scale of three and a shift 2 ----
 * The ranks stand for -1, 0 and 1. A shift of 0 adds an eighth to them, and a shift of 1 takes an eighth away. */

INLINE int iq1_eighths(int rank, int shift) { return 8 * (rank - 1) + (shift ? -1 : 1); }

INLINE Weight iq1_s_weight(Block block, int i) {
    int at = 34 + i / 32 * 2, index = block.bytes[2 + i / 8] | bits_at(block, at, i / 8 % 4 * 3, 3) << 8;
    return scaled(bits_at(block, at, 12, 3), iq1_eighths(rank_of_8(block, index, i), bits_at(block, at, 15, 1)));
}

/* Compute the codes of a codebook entry, whose shift is bit `at` of `shifts`. */
INLINE void iq1_codes(words entry, words shifts, int at, words codes[2]) {
    words both = entry << 2 | (~(words)((ints)(shifts << (31 - at)) >> 31) & 0x11111111);
    codes[0] = nibbles(both, 0);
    codes[1] = nibbles(both, 1);
}

INLINE words iq1_high_bits(Blocks blocks, uint32_t group) { return word(blocks, 8 + group / 2) >> group % 2 * 16; }

INLINE void iq1_s_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    words entries[4], high = iq1_high_bits(blocks, group);
    gather_wide(blocks, word(blocks, group), fields_as_bytes(high, 3), entries);
    UNROLL for (int l = 0; l < 4; l++) iq1_codes(entries[l], high, 15, codes + 2 * l);
}

INLINE words iq1_s_scales(Blocks blocks, int four) {
    words stored = {0};
    UNROLL for (int i = 0; i < 4; i++) stored |= (iq1_high_bits(blocks, 4 * four + i) >> 12 & 7) << 8 * i;
    return odd_scales(stored);
}

static const Format IQ1_S_FORMAT = {
    .values = 256, .size = 50, .head = 2, .part = 32, .halvings = 3, .grid_bits = 0x33333333, .weight = iq1_s_weight,
    .bits = 4, .doublings = 1, .bias = 9, .unpack = iq1_s_unpack, .part_scales = iq1_s_scales,
};

/* ---- IQ1_M: indices 32 | their three high bits and a shift 16 | four times: four scales and a nibble of d 2 ---- */

INLINE Weight iq1_m_weight(Block block, int i) {
    int high = bits_at(block, 32, i / 8 * 4, 4), rank = rank_of_8(block, block.bytes[i / 8] | high % 8 << 8, i);
    return scaled(bits_at(block, 48 + i / 64 * 2, i / 16 % 4 * 3, 3), iq1_eighths(rank, high / 8));
}

INLINE float iq1_m_d(Block block, UNUSED int i) {
    uint16_t half = 0;
    for (int at = 0; at < 4; at++) half |= bits_at(block, 48 + 2 * at, 12, 4) << 4 * at;
    return half_at(&half);
}

INLINE void iq1_m_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    words entries[4], high = iq1_high_bits(blocks, group);
    gather_wide(blocks, word(blocks, group), fields_as_bytes(high, 4) & 7 * BYTES, entries);
    UNROLL for (int l = 0; l < 4; l++) iq1_codes(entries[l], high, 4 * l + 3, codes + 2 * l);
}

INLINE words iq1_m_field(Blocks blocks, int four) { return word(blocks, 12 + four / 2) >> four % 2 * 16; }
INLINE words iq1_m_scales(Blocks blocks, int four) { return odd_scales(fields_as_bytes(iq1_m_field(blocks, four), 3)); }

INLINE floats iq1_m_ds(Blocks blocks, UNUSED uint32_t part) {
    typedef uint16_t halves __attribute__((vector_size(2 * LANES)));
    words bits = {0};
    UNROLL for (int at = 0; at < 4; at++) bits |= (iq1_m_field(blocks, at) >> 12 & 15) << 4 * at;
    halves narrow = __builtin_convertvector(bits, halves);
    return from_halves(&narrow);
}

static const Format IQ1_M_FORMAT = {
    .values = 256, .size = 56, .part = 16, .halvings = 3, .grid_bits = 0x33333333,
    .weight = iq1_m_weight, .scale = iq1_m_d,
    .bits = 4, .doublings = 1, .bias = 9, .unpack = iq1_m_unpack, .part_scales = iq1_m_scales, .scales = iq1_m_ds,
};

/* 8-bit dot products for each CPU type. They are exact, so the summation order does not affect results.
 *
 * summing_for(bits, part)              returns the accumulation strategy for codes of `bits` bits, where `part` codes
 *                                      share a scale. Codes of fewer than 8 bits are unsigned. 8-bit codes are signed
 *                                      and offset by BYTE_BIAS
 * SUMMINGS(X)                          applies X to every strategy that `summing_for` can return
 * dot(part, codes, x, k, summing)      adds each lane's four codes times the inputs x[4k : 4k + 4] to a partial sum
 * scale_in(pairs, high, summing)       returns each lane's low or `high` int16 as a scale for `add_part`
 * add_part(sum, part, scale, summing)  returns sum + part * scale
 * add_pairs(sum, pairs, x)             adds each lane's two int16 times x[0 : 2]
 */
#pragma once
#include "vectors.h"

/* An accumulation strategy: the number of `dot` calls per partial sum, plus a CPU-specific flag. */
typedef int Summing;
enum { OWN_FLAG = 16 };

INLINE int dots_in(Summing summing) { return summing % OWN_FLAG; }
INLINE ints four_bytes(const void *x) { return (ints){0} + LOAD(int32_t, x); }
INLINE ints short_in(words pairs, int high) { return (ints)(high ? pairs : pairs << 16) >> 16; }

#if defined(__AVX512VNNI__) || defined(__AVXVNNI__)

#ifdef __AVX512VNNI__
#define VNNI(name, sum, a, b) (ints)_mm512_##name##_epi32((__m512i)(sum), (__m512i)(a), (__m512i)(b))
#else
#define VNNI(name, sum, a, b) (ints)_mm256_##name##_avx_epi32((__m256i)(sum), (__m256i)(a), (__m256i)(b))
#endif

/* A partial sum that fits in 16 bits is scaled and added in one step instead of three. */
enum { BYTE_BIAS = 128, FITS_16_BITS = OWN_FLAG };
#define SUMMINGS(X) X(8) X(4) X(4 + FITS_16_BITS)

INLINE Summing summing_for(int bits, int part) { return part / 4 + (part == 16 && bits <= 4 ? FITS_16_BITS : 0); }
INLINE ints dot(ints part, words codes, const int8_t *x, int k, UNUSED Summing summing) {
    return VNNI(dpbusd, part, codes, four_bytes(x + 4 * k));
}
INLINE ints scale_in(words pairs, int high, Summing summing) {
    return short_in(pairs, high) & (summing & FITS_16_BITS ? 0xffff : -1);
}
INLINE ints add_part(ints sum, ints part, ints scale, Summing summing) {
    return summing & FITS_16_BITS ? VNNI(dpwssd, sum, part, scale) : sum + part * scale;
}
INLINE ints add_pairs(ints sum, words pairs, const int16_t *x) { return VNNI(dpwssd, sum, pairs, four_bytes(x)); }

#elif defined(__AVX2__) /* A partial sum is two int16 in each lane. */

#ifdef __AVX512BW__
#define X86(name, a, b) (ints)_mm512_##name((__m512i)(a), (__m512i)(b))
INLINE ints magnitudes(words bytes) { return (ints)_mm512_abs_epi8((__m512i)bytes); }
INLINE ints with_signs(ints bytes, words of) {
    return (ints)_mm512_mask_sub_epi8((__m512i)bytes, _mm512_movepi8_mask((__m512i)of), (__m512i){0}, (__m512i)bytes);
}
#else
#define X86(name, a, b) (ints)_mm256_##name((__m256i)(a), (__m256i)(b))
INLINE ints magnitudes(words bytes) { return (ints)_mm256_abs_epi8((__m256i)bytes); }
INLINE ints with_signs(ints bytes, words of) { return X86(sign_epi8, bytes, of); }
#endif

enum { BYTE_BIAS = 0, SIGNED_CODES = OWN_FLAG };
#define SUMMINGS(X) X(8) X(4) X(2) X(1) X(1 + SIGNED_CODES)

INLINE Summing summing_for(int bits, int part) {
    return bits == 8 ? 1 + SIGNED_CODES : (int)smaller(128 >> bits, part / 4);
}
INLINE ints dot(ints part, words codes, const int8_t *x, int k, Summing summing) {
    ints weights = (ints)codes, four = four_bytes(x + 4 * k);
    if (summing & SIGNED_CODES) { /* The instruction needs unsigned weights, so move their signs to the inputs. */
        four = with_signs(four, codes);
        weights = magnitudes(codes);
    }
    /* Without OPAQUE, the compiler reorders the sums and runs out of registers. */
    return OPAQUE(X86(add_epi16, part, X86(maddubs_epi16, weights, four)));
}
INLINE ints scale_in(words pairs, int high, UNUSED Summing summing) {
    static const uint32_t first_bytes[] = {0, 4, 8, 12, 0, 4, 8, 12, 0, 4, 8, 12, 0, 4, 8, 12};
    return X86(shuffle_epi8, pairs, LOAD(words, first_bytes) * 0x01010101 + (high ? 0x03020302u : 0x01000100u));
}
INLINE ints add_part(ints sum, ints part, ints scale, UNUSED Summing summing) {
    return OPAQUE(X86(add_epi32, sum, X86(madd_epi16, part, scale)));
}
INLINE ints add_pairs(ints sum, words pairs, const int16_t *x) { return sum + X86(madd_epi16, pairs, four_bytes(x)); }

#else

enum { BYTE_BIAS = 0 };
#define SUMMINGS(X) X(8) X(4)

INLINE Summing summing_for(UNUSED int bits, int part) { return part / 4; }
INLINE ints dot(ints part, words codes, const int8_t *x, int k, UNUSED Summing summing) {
    int8x16_t weights = (int8x16_t)codes;
#ifdef __ARM_FEATURE_DOTPROD
    int8x16_t sixteen = vld1q_s8(x + k / 4 * 16);
    switch (k % 4) {
    case 0: return (ints)vdotq_laneq_s32((int32x4_t)part, weights, sixteen, 0);
    case 1: return (ints)vdotq_laneq_s32((int32x4_t)part, weights, sixteen, 1);
    case 2: return (ints)vdotq_laneq_s32((int32x4_t)part, weights, sixteen, 2);
    default: return (ints)vdotq_laneq_s32((int32x4_t)part, weights, sixteen, 3);
    }
#else
    int8x16_t four = (int8x16_t)four_bytes(x + 4 * k);
    int16x8_t low = vmull_s8(vget_low_s8(weights), vget_low_s8(four));
    return (ints)vpadalq_s16((int32x4_t)part, vpaddq_s16(low, vmull_high_s8(weights, four)));
#endif
}
INLINE ints scale_in(words pairs, int high, UNUSED Summing summing) { return short_in(pairs, high); }
INLINE ints add_part(ints sum, ints part, ints scale, UNUSED Summing summing) { return sum + part * scale; }
INLINE ints add_pairs(ints sum, words pairs, const int16_t *x) {
    int16x8_t weights = (int16x8_t)pairs, two = (int16x8_t)four_bytes(x);
    return sum + (ints)vpaddq_s32(vmull_s16(vget_low_s16(weights), vget_low_s16(two)), vmull_high_s16(weights, two));
}

#endif

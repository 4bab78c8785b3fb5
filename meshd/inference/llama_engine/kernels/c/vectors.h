/* All that differs between processors. A vector has LANES numbers of 32 bits, and C's operators work on each lane, as numpy's do. */
#pragma once
#include "kernels.h"

#if defined(__AVX512VNNI__)
#include <immintrin.h>
enum { LANES = 16, REGISTERS = 32 };
#elif defined(__AVX2__)
#include <immintrin.h>
enum { LANES = 8, REGISTERS = 16 };
#else
#include <arm_neon.h>
enum { LANES = 4, REGISTERS = 32 };
#endif

typedef int32_t ints __attribute__((vector_size(4 * LANES)));
typedef uint32_t words __attribute__((vector_size(4 * LANES)));
typedef float floats __attribute__((vector_size(4 * LANES)));

/* Read or write a value at any address. */
#define LOAD(type, address) ({ type value_; __builtin_memcpy(&value_, (address), sizeof value_); value_; })
#define STORE(address, vector) ({ floats stored_ = (vector); __builtin_memcpy((address), &stored_, sizeof stored_); })

INLINE floats splat(float x) { return x - (floats){0}; }
INLINE floats to_floats(ints x) { return __builtin_convertvector(x, floats); }

/* Each processor has these:
 *
 * fused_lanes(a, b, c)            a * b + c, rounded once
 * from_halves(p), from_shorts(p), from_bytes(p)
 *                                 LANES values of float16, uint16 or uint8
 * look_up(table, bias, codes)     table[code] + bias for each byte
 * dot(part, weights, x, k, dots)  adds each lane's four weights times the inputs x[4k : 4k + 4] to a partial sum of so many `dots`.
 *                                 Weights of fewer than 8 bits are unsigned. Those of 8 are signed, plus BYTE_BIAS
 * dots_in_a_part(bits)            how many a partial sum can take
 * add_part(sum, part, scale)      sum + part * scale, for a scale of 16 bits that has passed through as_scale
 * add_pairs(sum, pairs, x)        adds each lane's two int16 times x[0 : 2]
 * transpose(v)                    of LANES vectors
 */
#if defined(__AVX512VNNI__)

enum { BYTE_BIAS = 128 };
INLINE floats fused_lanes(floats a, floats b, floats c) { return _mm512_fmadd_ps(a, b, c); }
INLINE floats from_halves(const void *p) { return _mm512_cvtph_ps(LOAD(__m256i, p)); }
INLINE words from_shorts(const void *p) { return (words)_mm512_cvtepu16_epi32(LOAD(__m256i, p)); }
INLINE words from_bytes(const void *p) { return (words)_mm512_cvtepu8_epi32(LOAD(__m128i, p)); }
INLINE words look_up(const int8_t *table, int bias, words codes) {
    return (words)_mm512_shuffle_epi8(_mm512_broadcast_i32x4(_mm_add_epi8(LOAD(__m128i, table), _mm_set1_epi8((char)bias))), (__m512i)codes);
}
INLINE ints dot(ints part, words weights, const int8_t *x, int k, int dots) {
    (void)dots;
    return (ints)_mm512_dpbusd_epi32((__m512i)part, (__m512i)weights, _mm512_set1_epi32(LOAD(int32_t, x + 4 * k)));
}
INLINE int dots_in_a_part(int bits) { (void)bits; return 8; }
INLINE ints as_scale(ints scale) { return scale; }
INLINE ints add_part(ints sum, ints part, ints scale) { return sum + part * scale; }
INLINE ints add_pairs(ints sum, words pairs, const int16_t *x) {
    return (ints)_mm512_dpwssd_epi32((__m512i)sum, (__m512i)pairs, _mm512_set1_epi32(LOAD(int32_t, x)));
}
#define ZIP_LOW 0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23
#define ZIP_HIGH 8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14, 30, 15, 31

#elif defined(__AVX2__) /* A partial sum is two int16 in each lane. */

enum { BYTE_BIAS = 0 };
INLINE floats fused_lanes(floats a, floats b, floats c) { return _mm256_fmadd_ps(a, b, c); }
INLINE floats from_halves(const void *p) { return _mm256_cvtph_ps(LOAD(__m128i, p)); }
INLINE words from_shorts(const void *p) { return (words)_mm256_cvtepu16_epi32(LOAD(__m128i, p)); }
INLINE words from_bytes(const void *p) { return (words)_mm256_cvtepu8_epi32(_mm_set_epi64x(0, LOAD(int64_t, p))); }
INLINE words look_up(const int8_t *table, int bias, words codes) {
    return (words)_mm256_shuffle_epi8(_mm256_broadcastsi128_si256(_mm_add_epi8(LOAD(__m128i, table), _mm_set1_epi8((char)bias))), (__m256i)codes);
}
INLINE ints dot(ints part, words weights, const int8_t *x, int k, int dots) {
    __m256i w = (__m256i)weights, four = _mm256_set1_epi32(LOAD(int32_t, x + 4 * k));
    if (dots == 1) { /* 8 bits; the instruction wants unsigned weights, so their signs go to the inputs */
        four = _mm256_sign_epi8(four, w);
        w = _mm256_abs_epi8(w);
    }
    part = (ints)_mm256_add_epi16((__m256i)part, _mm256_maddubs_epi16(w, four));
    __asm__("" : "+x"(part)); /* or the compiler reorders the sums, and runs out of registers */
    return part;
}
INLINE int dots_in_a_part(int bits) { return bits == 8 ? 1 : 128 >> bits; }
INLINE ints as_scale(ints scale) { return (ints)(((words)scale & 0xffff) | (words)scale << 16); }
INLINE ints add_part(ints sum, ints part, ints scale) { return sum + (ints)_mm256_madd_epi16((__m256i)part, (__m256i)scale); }
INLINE ints add_pairs(ints sum, words pairs, const int16_t *x) {
    return sum + (ints)_mm256_madd_epi16((__m256i)pairs, _mm256_set1_epi32(LOAD(int32_t, x)));
}

#else

enum { BYTE_BIAS = 0 };
INLINE floats fused_lanes(floats a, floats b, floats c) { return (floats)vfmaq_f32((float32x4_t)c, (float32x4_t)a, (float32x4_t)b); }
INLINE floats from_halves(const void *p) { return (floats)vcvt_f32_f16(LOAD(float16x4_t, p)); }
INLINE words from_shorts(const void *p) { return (words)vmovl_u16(LOAD(uint16x4_t, p)); }
INLINE words from_bytes(const void *p) { return (words)vmovl_u16(vget_low_u16(vmovl_u8((uint8x8_t)vdup_n_u32(LOAD(uint32_t, p))))); }
INLINE words look_up(const int8_t *table, int bias, words codes) {
    return (words)vqtbl1q_s8(vaddq_s8(vld1q_s8(table), vdupq_n_s8((int8_t)bias)), (uint8x16_t)codes);
}
INLINE ints dot(ints part, words weights, const int8_t *x, int k, int dots) {
    (void)dots;
    int8x16_t w = (int8x16_t)weights;
#ifdef __ARM_FEATURE_DOTPROD
    int8x16_t sixteen = vld1q_s8(x + k / 4 * 16);
    switch (k % 4) {
    case 0: return (ints)vdotq_laneq_s32((int32x4_t)part, w, sixteen, 0);
    case 1: return (ints)vdotq_laneq_s32((int32x4_t)part, w, sixteen, 1);
    case 2: return (ints)vdotq_laneq_s32((int32x4_t)part, w, sixteen, 2);
    default: return (ints)vdotq_laneq_s32((int32x4_t)part, w, sixteen, 3);
    }
#else
    int8x16_t four = (int8x16_t)vdupq_n_s32(LOAD(int32_t, x + 4 * k));
    return (ints)vpadalq_s16((int32x4_t)part, vpaddq_s16(vmull_s8(vget_low_s8(w), vget_low_s8(four)), vmull_high_s8(w, four)));
#endif
}
INLINE int dots_in_a_part(int bits) { (void)bits; return 8; }
INLINE ints as_scale(ints scale) { return scale; }
INLINE ints add_part(ints sum, ints part, ints scale) { return sum + part * scale; }
INLINE ints add_pairs(ints sum, words pairs, const int16_t *x) {
    int16x8_t w = (int16x8_t)pairs, two = (int16x8_t)vdupq_n_s32(LOAD(int32_t, x));
    return sum + (ints)vpaddq_s32(vmull_s16(vget_low_s16(w), vget_low_s16(two)), vmull_high_s16(w, two));
}
#define ZIP_LOW 0, 4, 1, 5
#define ZIP_HIGH 2, 6, 3, 7

#endif

#ifdef ZIP_LOW
/* Each round interleaves the first half of the vectors with the second. */
INLINE void transpose(floats v[LANES]) {
    UNROLL for (int round = 1; round < LANES; round *= 2) {
        floats zipped[LANES];
        UNROLL for (int i = 0; i < LANES / 2; i++) {
            zipped[2 * i] = __builtin_shufflevector(v[i], v[i + LANES / 2], ZIP_LOW);
            zipped[2 * i + 1] = __builtin_shufflevector(v[i], v[i + LANES / 2], ZIP_HIGH);
        }
        UNROLL for (int i = 0; i < LANES; i++) v[i] = zipped[i];
    }
}
#else
/* AVX2 is quick only within the halves of a vector: transpose the four quarters of the matrix, and then swap two of them. */
INLINE void transpose(floats v[LANES]) {
    floats a[LANES], b[LANES];
    UNROLL for (int i = 0; i < LANES; i += 2) {
        a[i] = _mm256_unpacklo_ps(v[i], v[i + 1]);
        a[i + 1] = _mm256_unpackhi_ps(v[i], v[i + 1]);
    }
    UNROLL for (int i = 0; i < LANES; i += 2) {
        int from = i / 4 * 4 + i % 4 / 2;
        b[i] = _mm256_shuffle_ps(a[from], a[from + 2], 0x44);
        b[i + 1] = _mm256_shuffle_ps(a[from], a[from + 2], 0xee);
    }
    UNROLL for (int i = 0; i < 4; i++) {
        v[i] = _mm256_permute2f128_ps(b[i], b[i + 4], 0x20);
        v[i + 4] = _mm256_permute2f128_ps(b[i], b[i + 4], 0x31);
    }
}
#endif

/* For attention, each processor also has these:
 *
 * higher_lanes(a, b)              the larger of each pair; NaN where b is
 * splat_half(p)                   one float16 in all lanes
 * four_columns(rows, at, out)     lane i of out[k] is word k of the 16 bytes at rows[i] + at
 */
#if defined(__AVX512VNNI__)

INLINE floats higher_lanes(floats a, floats b) { return _mm512_max_ps(a, b); }
INLINE floats splat_half(const void *p) { return _mm512_cvtph_ps(_mm256_set1_epi16(LOAD(int16_t, p))); }
INLINE floats every_fourth(const char **rows, int at) {
    __m256 low = _mm256_set_m128(LOAD(__m128, rows[4] + at), LOAD(__m128, rows[0] + at));
    __m256 high = _mm256_set_m128(LOAD(__m128, rows[12] + at), LOAD(__m128, rows[8] + at));
    return _mm512_insertf32x8(_mm512_castps256_ps512(low), high, 1);
}
INLINE floats zip_fours(floats a, floats b, int high) { return high ? _mm512_unpackhi_ps(a, b) : _mm512_unpacklo_ps(a, b); }

#elif defined(__AVX2__)

INLINE floats higher_lanes(floats a, floats b) { return _mm256_max_ps(a, b); }
INLINE floats splat_half(const void *p) { return _mm256_cvtph_ps(_mm_set1_epi16(LOAD(int16_t, p))); }
INLINE floats every_fourth(const char **rows, int at) {
    floats both = _mm256_set_m128(LOAD(__m128, rows[4] + at), LOAD(__m128, rows[0] + at));
    __asm__("" : "+x"(both)); /* or the compiler shuffles the halves apart, at twice the cost */
    return both;
}
INLINE floats zip_fours(floats a, floats b, int high) { return high ? _mm256_unpackhi_ps(a, b) : _mm256_unpacklo_ps(a, b); }

#else

INLINE floats higher_lanes(floats a, floats b) { return (floats)vmaxq_f32((float32x4_t)a, (float32x4_t)b); }
INLINE floats splat_half(const void *p) { return (floats)vcvt_f32_f16((float16x4_t)vdup_n_u16(LOAD(uint16_t, p))); }
INLINE floats every_fourth(const char **rows, int at) { return LOAD(floats, rows[0] + at); }
INLINE floats zip_fours(floats a, floats b, int high) { return (floats)vzipq_f32((float32x4_t)a, (float32x4_t)b).val[high]; }

#endif

INLINE void four_columns(const char **rows, int at, words out[4]) {
    floats given[4], zipped[4];
    UNROLL for (int i = 0; i < 4; i++) given[i] = every_fourth(rows + i, at);
    UNROLL for (int i = 0; i < 4; i++) zipped[i] = zip_fours(given[i / 2], given[i / 2 + 2], i % 2);
    UNROLL for (int i = 0; i < 4; i++) out[i] = (words)zip_fours(zipped[i / 2], zipped[i / 2 + 2], i % 2);
}

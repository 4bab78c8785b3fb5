/* The two instructions of VNNI in plain C, as Intel's manual defines them, for processors that lack them. */
#include <immintrin.h>
#include <stdint.h>

#define STAND_IN(name, Vector, A, B) \
    static __attribute__((noinline, unused)) Vector name(Vector sum, Vector a, Vector b) { \
        for (unsigned i = 0; i < sizeof a / sizeof(A); i++) \
            ((uint32_t *)&sum)[i * sizeof(A) / 4] += (uint32_t)(((A *)&a)[i] * ((B *)&b)[i]); \
        return sum; \
    }

#ifdef __AVX512F__
#define __AVX512VNNI__ 1
#define _mm512_dpbusd_epi32 dot_of_bytes
#define _mm512_dpwssd_epi32 dot_of_shorts
typedef __m512i Widest;
#else
#define __AVXVNNI__ 1
#define _mm256_dpbusd_avx_epi32 dot_of_bytes
#define _mm256_dpwssd_avx_epi32 dot_of_shorts
typedef __m256i Widest;
#endif
STAND_IN(dot_of_bytes, Widest, uint8_t, int8_t)
STAND_IN(dot_of_shorts, Widest, int16_t, int16_t)

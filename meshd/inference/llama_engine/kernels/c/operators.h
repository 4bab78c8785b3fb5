/* The operators that only some architectures use. kernels.h declares the common ones. */
#pragma once
#include "kernels.h"

/* ---- operators.c ---- */

KERNEL(scale_with_bias); KERNEL(mean_rows); KERNEL(unary_log); KERNEL(swiglu_clamp); KERNEL(rope_back);

/* ---- hyper_connections.c ---- */

KERNEL(merge_streams); KERNEL(stream_mixing); KERNEL(update_streams);

/* ---- scans.c ---- */

/* A row of a recurrent state has at most this many values, because its decay factors are on the stack. */
enum { MAX_STATE_WIDTH = 256 };

KERNEL(channel_delta_net); KERNEL(ssm_scan);

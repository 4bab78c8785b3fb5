/* llama.cpp's evaluation callback for GPUs. It forwards only a few graph nodes to Python; see node_filter.py. */
#include <stdbool.h>

#include "kernels.h"

/* This flag marks a node as already forwarded. It persists while llama.cpp reuses the graph. */
enum { SHOWN = 1 << 29 };

/* This struct is mirrored by `NodeFilter` in node_filter.py. */
typedef struct {
    bool (*see)(Tensor *node, bool ask, void *unused);
    const char *names;         /* The NUL-terminated names are concatenated; an empty name ends the list. */
    int32_t rotation, scaling; /* These are ggml's IDs of the RoPE and scale operators, or -1. */
    const Tensor *positions;   /* The latest RoPE node in this forward pass used these positions. */
} NodeFilter;

static bool is_among(const char *name, const char *names) {
    while (*names) {
        const char *rest = name;
        while (*names && *names == *rest) names++, rest++;
        if (*names == *rest) return true;
        while (*names++) continue;
    }
    return false;
}

EXPORT bool filter_node(Tensor *node, bool ask, NodeFilter *filter) {
    bool has_new_positions = node->op == filter->rotation && node->src[1] != filter->positions;
    bool is_new_scaling = node->op == filter->scaling && !(node->flags & SHOWN);
    if (has_new_positions) filter->positions = node->src[1];
    if (is_new_scaling) node->flags |= SHOWN;
    bool is_wanted = !ask || has_new_positions || is_new_scaling || is_among(node->name, filter->names);
    return is_wanted && filter->see(node, ask, NULL);
}

// A ggml backend whose "GPUs" hand their work to the processor. gpu.py builds it and describes MESHD_TEST_GPUS.
// ggml installs no header for backends, so its structs (API version 3) are spelled out here. `unused` stands for optional calls.
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef struct { void *name, *count, *device, *unused; } RegistryCalls;
typedef struct { int version; RegistryCalls calls; void *context; } Registry;
typedef struct {
    void *name, *description, *memory, *type, *properties, *start, *buffer_type, *unused[2], *supports_op, *supports_buffer, *unused2[4];
} DeviceCalls;
typedef struct { DeviceCalls calls; Registry *registry; struct Gpu *gpu; } Device;
typedef struct { void *name, *allocate, *unused, *alignment, *unused2[4]; } BufferTypeCalls;
typedef struct { BufferTypeCalls calls; Device *device; struct Gpu *gpu; } BufferType;
typedef struct { void *calls[14]; BufferType *type; } Buffer;
typedef struct { void *name, *free, *unused[10], *compute, *unused2[3]; } BackendCalls;
typedef struct { void *guid; BackendCalls calls; Device *device; void *processor; } Backend;
typedef struct { const char *name, *description; size_t free, total; int type; const char *id; bool abilities[5]; } Properties;

void *ggml_backend_dev_by_type(int), *ggml_backend_dev_init(void *, const char *), *ggml_backend_cpu_buffer_type(void);
void *ggml_backend_dev_backend_reg(void *), *ggml_backend_reg_get_proc_address(void *, const char *);
Buffer *ggml_backend_buft_alloc_buffer(void *, size_t);
bool ggml_backend_dev_supports_op(void *, void *);
int ggml_backend_graph_compute(void *, void *), ggml_graph_n_nodes(void *), *ggml_graph_node(void *, int);
int64_t ggml_nelements(void *);
float *ggml_get_data(void *);
void ggml_backend_free(void *), ggml_abort(const char *, int, const char *, ...);

enum { PROCESSOR, DEDICATED, BUILT_IN, FAILED = -1, F32 = 0, MOST = 8 };

typedef struct Gpu {
    char name[16], kind[16], fault[16], only[16], trigger[512];
    long mb, delay_us;
    void *last_graph;
    Device device;
    BufferType buffers;
} Gpu;

static Gpu gpus[MOST];
static size_t count;
static Registry registry;

static bool has(Gpu *gpu, const char *fault) {
    bool triggered = !strcmp(gpu->trigger, "-") || access(gpu->trigger, F_OK) == 0;
    return triggered && !strcmp(gpu->fault, fault);
}

static const char *buffers_name(BufferType *type) { return type->gpu->name; }
static size_t alignment(BufferType *type) { return 64; }

// The memory is the host's, but it does not say so. ggml therefore copies to and from it, as for a real GPU.
static Buffer *allocate(BufferType *type, size_t size) {
    if (size >> 20 > (size_t)type->gpu->mb) return NULL;
    Buffer *buffer = ggml_backend_buft_alloc_buffer(ggml_backend_cpu_buffer_type(), size);
    if (buffer) buffer->type = type;
    return buffer;
}

static int compute(Backend *backend, void *graph) {
    Gpu *gpu = backend->device->gpu;
    bool is_model = ggml_graph_n_nodes(graph) > 1;
    bool affected = is_model || strcmp(gpu->only, "models");
    if (affected && has(gpu, "aborts")) {
        fputs("GPU error: the kernel was compiled for another driver\n", stderr);
        ggml_abort("/build/ggml/src/stand-in.c", 88, "GPU error");
    }
    if (affected && has(gpu, "fails")) return FAILED;
    while (affected && has(gpu, "hangs")) sleep(1);
    bool repeated = !is_model && graph == gpu->last_graph;
    gpu->last_graph = graph;
    if (gpu->delay_us < 0 && repeated) return 0;  // the result is still there
    if (gpu->delay_us > 0) usleep(gpu->delay_us);
    int status = ggml_backend_graph_compute(backend->processor, graph);
    int *result = ggml_graph_node(graph, -1);  // a tensor begins with its type
    if (affected && has(gpu, "miscomputes") && *result == F32)
        for (int64_t i = 0; i < ggml_nelements(result); i += 2) ggml_get_data(result)[i] *= -1;
    return status;
}

static const char *backend_name(Backend *backend) { return backend->device->gpu->name; }

static void stop(Backend *backend) {
    ggml_backend_free(backend->processor);
    free(backend);
}

static Backend *start(Device *device, const char *options) {
    static char guid[16] = "meshd stand-in";
    if (has(device->gpu, "refuses")) {
        fputs("Shared memory size too small for matrix multiplication.\n", stderr);
        return NULL;
    }
    void *cpu = ggml_backend_dev_by_type(PROCESSOR);
    void (*use_threads)(void *, int) = ggml_backend_reg_get_proc_address(ggml_backend_dev_backend_reg(cpu), "ggml_backend_set_n_threads");
    Backend *backend = malloc(sizeof *backend);
    *backend = (Backend){guid, {.name = backend_name, .free = stop, .compute = compute}, device, ggml_backend_dev_init(cpu, NULL)};
    use_threads(backend->processor, 1);
    return backend;
}

static const char *name(Device *device) { return device->gpu->name; }
static const char *description(Device *device) { return "Stand-in GPU"; }
static void memory(Device *device, size_t *free, size_t *total) { *free = *total = (size_t)device->gpu->mb << 20; }
static int type(Device *device) { return strcmp(device->gpu->kind, "built-in") ? DEDICATED : BUILT_IN; }
static BufferType *buffer_type(Device *device) { return &device->gpu->buffers; }
static bool supports_op(Device *device, void *op) { return ggml_backend_dev_supports_op(ggml_backend_dev_by_type(PROCESSOR), op); }
static bool supports_buffer(Device *device, BufferType *type) { return type == buffer_type(device); }

static void properties(Device *device, Properties *found) {
    *found = (Properties){.name = name(device), .description = description(device), .type = type(device)};
    memory(device, &found->free, &found->total);
}

static const char *registry_name(Registry *registry) { return "Vulkan"; }
static size_t device_count(Registry *registry) { return count; }
static Device *device_at(Registry *registry, size_t index) { return &gpus[index].device; }

Registry *ggml_backend_init(void) {
    if (registry.version) return &registry;
    registry = (Registry){3, {registry_name, device_count, device_at}};
    const char *line = getenv("MESHD_TEST_GPUS");
    for (int length; line && count < MOST; line += length, count++) {
        Gpu *gpu = &gpus[count];
        const char *format = "%ld %15s %ld %15s %15s %511[^;];%n";
        if (sscanf(line, format, &gpu->mb, gpu->kind, &gpu->delay_us, gpu->fault, gpu->only, gpu->trigger, &length) < 6) break;
        if (has(gpu, "crashes")) raise(SIGSEGV);
        snprintf(gpu->name, sizeof gpu->name, "Vulkan%d", (int)count);
        DeviceCalls calls = {name, description, memory, type, properties, start, buffer_type, {0}, supports_op, supports_buffer};
        gpu->device = (Device){calls, &registry, gpu};
        gpu->buffers = (BufferType){{.name = buffers_name, .allocate = allocate, .alignment = alignment}, &gpu->device, gpu};
    }
    return &registry;
}

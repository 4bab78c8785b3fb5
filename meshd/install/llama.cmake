# How llama.cpp is compiled for meshd (docs/install.md): CMAKE_ARGS="-C $PWD/deploy/llama.cmake" pip install '.[gguf]'
set(GGML_NATIVE ON CACHE BOOL "")  # also where SOURCE_DATE_EPOCH is set, which turns AVX off
set(LLAVA_BUILD ON CACHE BOOL "")  # libmtmd, which turns pictures into rows
set(MTMD_VIDEO OFF CACHE BOOL "")  # it would start ffmpeg

# llama.cpp's own chat templates, downloads and command line take half of the time, and meshd uses none of them. llama-cpp-python sets
# this option in the cache; the plain variable hides that, and llama.cpp's project() reads it from this file.
set(CMAKE_PROJECT_llama.cpp_INCLUDE "${CMAKE_CURRENT_LIST_FILE}" CACHE FILEPATH "")
set(LLAMA_BUILD_COMMON OFF)

# An older GCC believes that AMX reads only 8 bytes of its configuration, and drops the rest. The first product then crashes.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION MATCHES "^1[123]\\." AND CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
    add_compile_options(-mno-amx-tile -mno-amx-int8 -mno-amx-bf16)
endif()

import platform

import pytest

from meshd.inference.llama_engine.kernels import build
from tests.environment import STATE


@pytest.fixture(scope="session")
def builds():
    """Every build that this processor can run, the best first."""
    pytest.importorskip("llama_cpp")
    from meshd.errors import EngineFailed
    from meshd.inference.llama_engine.kernels.native import kernels_for
    from meshd.inference.llama_engine.library import used_features

    features = set(used_features())
    if features.isdisjoint({"AVX2", "NEON"}):
        pytest.skip("meshd has no kernels for this processor")
    try:
        lacking = (set(), {"AVX512_VNNI", "AVX_VNNI"}, {"AVX512"}, {"AVX512", "AVX_VNNI", "DOTPROD"})
        return list(dict.fromkeys(kernels_for(features - each) for each in lacking))
    except EngineFailed as error:
        pytest.fail(error.message)


@pytest.fixture(scope="session")
def scalar(builds):
    """The build that defines the arithmetic. Like the others, it is compiled once for each source and set of flags."""
    import sys

    from meshd.inference.llama_engine.kernels.native import Kernels

    target = build.Target("neon" if platform.machine().lower() in ("aarch64", "arm64") else "avx2", sys.platform)
    path = STATE / "scalar-kernels" / build.cached_path(target).relative_to(build.cache_folder())
    if not build.is_current(path):
        build.compile_c(target, [build.SOURCES / name for name in build.SCALAR], path)
    return Kernels("scalar", path)

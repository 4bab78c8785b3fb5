"""An evictor whose neighbour promises what a test says."""

from meshd.models.eviction.service import Evictor
from meshd.models.storage.layer_files import files_of_all
from meshd.models.storage.store import ModelStore


def evictor_of(folder, *elsewhere):
    """For the store of the model in ``folder``, of which a neighbour has the layers ``elsewhere``."""

    async def neighbours(_digest, _token, sizes, _enough_bytes, _is_replaced):
        return dict.fromkeys(sizes.keys() & files_of_all(folder, elsewhere), "desk")

    return Evictor(ModelStore(folder.parent), print, neighbours=neighbours, in_use=lambda _: (), offline=False)

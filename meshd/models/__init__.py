"""The model store: model contents, identity, disk layout and downloads."""

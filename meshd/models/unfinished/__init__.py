"""Unfinished files: a downloader or a torrent sets a file's size first, so what has not come yet reads as zeros."""

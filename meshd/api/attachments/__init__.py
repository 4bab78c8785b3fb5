"""The pictures, PDFs and other files in a conversation."""

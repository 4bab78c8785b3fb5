"""The client of the Hugging Face hub and its mirrors."""

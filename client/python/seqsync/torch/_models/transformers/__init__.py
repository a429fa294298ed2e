"""The adapter for models of transformers. Importing it imports that library."""

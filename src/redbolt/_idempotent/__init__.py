"""Functions that run once for each name, and whose results the server keeps."""

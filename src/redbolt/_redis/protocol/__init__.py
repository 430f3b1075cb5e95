"""Commands for Redis and Valkey servers, and the meaning of their replies."""

"""Commands for Redis and Valkey servers, the meaning of their replies, and the settings of clients."""

"""How servers are found and reached: URLs, the settings of clients, TLS, Sentinel and clusters."""

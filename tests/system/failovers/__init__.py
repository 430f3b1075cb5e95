"""Generated failovers on real servers, sentinels and clusters. `make failovers` runs them."""

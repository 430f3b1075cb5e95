"""What every layer uses: the process, the clock, tokens, and checks of arguments."""

"""Starts and controls the throwaway servers that `redbolt.local` provides."""

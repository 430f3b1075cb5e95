"""Keeps the import path that pickles from earlier versions use for this class."""

from redbolt._clients.cluster import ClusterSeeds

__all__ = ["ClusterSeeds"]

"""Pickles of earlier versions name this class by this module."""

from redbolt._clients.cluster import ClusterSeeds

__all__ = ["ClusterSeeds"]

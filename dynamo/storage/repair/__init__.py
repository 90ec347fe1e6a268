"""Repairs corrupt RocksDB files. Start reading at `blocks`."""

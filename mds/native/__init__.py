"""The native extension of the metadata service, which packs the names of listings."""

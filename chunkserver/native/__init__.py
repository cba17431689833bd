"""The native extension of the chunkserver: threads that serve GET and GET_MANY on all cores."""

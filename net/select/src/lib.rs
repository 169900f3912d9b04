//! S3 Select: the SQL subset, its input and output formats, and the worker protocol.

//! Outbound connections: the service thread, the egress rules and the clients of remotes.

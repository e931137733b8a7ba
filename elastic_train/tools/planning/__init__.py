"""What a config comes to, worked out before anything is started: hosts, ranks, memory, traffic."""

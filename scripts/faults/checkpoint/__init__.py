"""Kills checkpoint writers, and checks what they leave."""

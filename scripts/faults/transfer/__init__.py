"""Disturbs state transfers, and checks what arrives."""

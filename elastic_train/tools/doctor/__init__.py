"""What this machine has, against what a run needs: found out before a run fails over it."""

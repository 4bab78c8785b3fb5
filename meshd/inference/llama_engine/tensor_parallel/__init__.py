"""Tensor parallelism, in which a replica on a fast link computes part of each large decode matmul.

Start at `leader`. The *leader* runs the session and holds all its state. The *partner* has the same weights and is
stateless. Matmuls are split by output, so results are bit-identical for any split. The split can therefore adapt to
measured speeds at every step, and the leader computes the partner's part itself if the partner is busy, late or down.
The workers connect directly (`channel`), and `hosting/replica/pairing.py` sets up the connection.

Reducing partial sums would halve the round trips, but it changes the logits by about 1 %, so a node failure could
change the output tokens.
"""

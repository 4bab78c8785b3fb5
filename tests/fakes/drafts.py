"""Sources of guesses for tests: the rehearsal model never repeats itself, so prompt lookup finds nothing."""

from msgspec import structs

from meshd.inference.worker.drafting import DraftChain


class ScriptedDrafts:
    """Guesses the ``ids`` as they will be, each one right with the chance ``right``, and a random number at a time. With a
    ``guess_s``, an answer waits in vain whenever that number is 0."""

    source = "model"
    node = None

    def __init__(self, ids, rng, right=0.75, guess_s=0.0):
        self.ids, self.rng, self.right, self.guess_s = ids, rng, right, guess_s

    def chance(self, ids, ahead):
        return self.right

    def propose(self, ids, ahead, most):
        return self.guesses(len(ids) + len(ahead), min(most, self.rng.randrange(9)))

    def guesses(self, at, count):
        return tuple(token ^ (self.rng.random() >= self.right) for token in self.ids[at : at + count])

    def close(self):
        pass


class ScriptedHead:
    """A draft head at an exit, which always makes the same guess for a position. ``made`` counts those that it computed."""

    def __init__(self, ids, rng, right, guess_s):
        self.fixed, self.guess_s, self.made = ScriptedDrafts(ids, rng, right).guesses(0, len(ids)), guess_s, 0
        self._chain = DraftChain()

    def added_to(self, ran, run):
        """The result with its guesses, and the seconds that they take."""
        chain = self._chain
        if ran.choices:
            right = next((i for i, guess in enumerate(run.window) if guess != ran.choices[i].token), len(run.window))
            chain.advance(ran.choices[: right + 1])
        wanted = range(chain.start + len(chain.tokens), chain.start + run.drafts)
        chain.tokens += [self.fixed[at % len(self.fixed)] for at in wanted]
        self.made += len(wanted)
        return structs.replace(ran, drafts=tuple(chain.tokens), draft_ms=1000 * self.guess_s), len(
            wanted
        ) * self.guess_s


class SureDrafts(ScriptedDrafts):
    """Gives all guesses that are wanted and promises that they are right, so they go in wide windows."""

    def chance(self, ids, ahead):
        return 1.0

    def propose(self, ids, ahead, most):
        return self.guesses(len(ids) + len(ahead), most)

"""The two ways in which an attempt can end without success."""


class Refused(Exception):
    """A program has refused the input in an orderly way. The text is its error."""


class Failed(Exception):
    """A program has crashed, exceeded a cap, or answered wrongly."""

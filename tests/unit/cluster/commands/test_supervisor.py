"""What happens to the processes that a supervised command leaves behind."""

import pytest

from cluster.commands.coordination.supervisor import Cleanup, cleanup_after


@pytest.mark.parametrize(
    ("code", "stop_children", "expected"),
    [
        (0, False, Cleanup(0.1, "none")),
        (0, True, Cleanup(5, "all_but_daemons")),
        (3, False, Cleanup(5, "all_but_daemons")),
        (3, True, Cleanup(5, "all_but_daemons")),
        (-9, False, Cleanup(5, "all_but_daemons")),
        (None, False, Cleanup(0, "all")),
        (None, True, Cleanup(0, "all")),
    ],
)
def test_the_result_decides_unless_a_signal_or_a_loss_ended_the_command(
    code, stop_children, expected
) -> None:
    def cleanup(*, was_interrupted: bool = False, is_held: bool = True) -> Cleanup:
        return cleanup_after(
            code, was_interrupted=was_interrupted, is_held=is_held, stop_children=stop_children
        )

    assert cleanup() == expected
    assert cleanup(was_interrupted=True) == cleanup(is_held=False) == Cleanup(0, "all")

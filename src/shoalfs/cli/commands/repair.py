"""`shoal fsck repair`: lists what the check found, with the repairs for it; with --apply, it makes them.

The metadata service plans each repair and applies it as a replicated operation. It rejects the repair if anything on
which the plan is based has changed, so the filesystem stays in use. Repairs come in phases, and the check is repeated
after each phase, because one repair may make another unnecessary. Each repair only removes damage: the command can be
interrupted at any moment and started again.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from typing import Annotated, Any, Final

import msgspec
import typer

from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, UserError
from shoalfs.base.limits import BAD_REPLICAS_MAX, GARBAGE_GRACE_MS_DEFAULT, PLANS_MAX
from shoalfs.cli.commands import fsck
from shoalfs.cli.commands.fsck import ATTEMPT_MS, check, restarting
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.cli.reports.fsck_findings import Finding, Kind
from shoalfs.host.connection import Operator, call
from shoalfs.host.operator_calls import mutate
from shoalfs.mds.messages import (
    PLAN_REPAIR,
    READ_PLANS,
    REPORT_REPLICAS,
    BadReplica,
    Op,
    Plan,
    PlanRepair,
    ReadInspection,
    RepairPlans,
    ReportReplicas,
)
from shoalfs.mds.messages import Finding as Row
from shoalfs.process.progress import Meter

_ROUNDS_MAX: Final = 40  # there are six phases, and one inode may need several repairs in one of them
_REFUSALS_MAX: Final = 3  # rounds in which every repair was rejected, because something had changed


@dataclass(frozen=True)
class Step:
    """One finding, and what is done about it. ``outcome``: "planned", "repaired", "reported", or "ordered" (a copy of a
    chunk, which the leader arranges)."""

    finding: Finding
    text: str
    outcome: str

    def line(self) -> str:
        where = self.finding.path or (f"inode {self.finding.ino}" if self.finding.ino else "metadata")
        return f"{self.outcome}: {self.finding.kind}: {where}: {self.finding.text}: {self.text}"

    def as_json(self) -> dict[str, Any]:
        return self.finding.as_json() | {"repair": self.text, "outcome": self.outcome}


@dataclass
class Outcome:
    """The steps of a repair, in the order in which they were made. Those for findings that remain come last."""

    applied: bool
    steps: list[Step] = field(default_factory=list)

    @property
    def counts(self) -> Counter[str]:
        return Counter(step.outcome.partition(":")[0] for step in self.steps)

    @property
    def is_clean(self) -> bool:
        return not self.counts.keys() - {"repaired"}

    def as_json(self) -> dict[str, Any]:
        return {"applied": self.applied, "clean": self.is_clean, "steps": [step.as_json() for step in self.steps]}


def repair(
    cluster: ClusterOptions,
    apply: Annotated[
        bool, typer.Option("--apply", help="Apply the repairs. Without this option they are only listed.")
    ] = False,
    deep: Annotated[bool, typer.Option("--deep", help="Also read all data and verify its checksums.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check the filesystem, and list or apply the repairs. Exit code 0 if nothing is left to repair, else 1."""
    outcome = call(cluster.locate(), partial(carry_out, apply=apply, deep=deep))
    if output is Format.JSON:
        print_json(outcome.as_json())
    else:
        for step in outcome.steps:
            print_line(step.line())
        counts = outcome.counts
        print_line(f"fsck repair: {', '.join(f'{n} {word}' for word, n in sorted(counts.items())) or 'clean'}")
        if counts["planned"]:
            print_line("to apply them: `shoal fsck repair --apply`; they may lead to further repairs")
    if not outcome.is_clean:
        raise typer.Exit(1)


async def carry_out(operator: Operator, *, apply: bool, deep: bool = False) -> Outcome:
    """Check and repair. Raises ShoalError if the metadata service cannot be reached; earlier repairs stay."""
    outcome = Outcome(apply)
    refusals = 0
    for rounds_left in range(_ROUNDS_MAX, -1, -1):  # the last one only lists what remains
        report = await check(operator, deep=deep, grace_ms=GARBAGE_GRACE_MS_DEFAULT)
        pairs = await _plans(operator, [found for found in report.findings if found.row is not None])
        phase = min((plan.phase for _, plan in pairs if plan.repair is not None), default=None)
        if apply and rounds_left and phase is not None and refusals < _REFUSALS_MAX:
            steps = await _apply(operator, [(f, p) for f, p in pairs if p.repair is not None and p.phase == phase])
            repaired = [step for step in steps if step.outcome == "repaired"]
            outcome.steps += repaired
            refusals = 0 if repaired else refusals + 1
            continue
        outcome.steps += [Step(f, p.text, "reported" if p.repair is None else "planned") for f, p in pairs]
        outcome.steps += await _replicas(operator, [f for f in report.findings if f.row is None], apply=apply)
        break
    return outcome


async def _plans(operator: Operator, findings: Sequence[Finding]) -> list[tuple[Finding, Plan]]:
    """The plan for each finding."""
    plans: list[Plan] = []
    for some in batched(findings, PLANS_MAX, strict=False):
        rows = tuple(found.row for found in some if found.row is not None)
        plans += await restarting(partial(_plans_of, operator, rows))
    return list(zip(findings, plans, strict=True))


async def _plans_of(operator: Operator, rows: tuple[Row, ...]) -> tuple[Plan, ...]:
    """Have the leader plan the repairs of these findings. Raises ESTALE if another metadata node is the leader now."""
    number = (await operator.leader.call(PLAN_REPAIR, PlanRepair(rows), ATTEMPT_MS)).body.number
    page, found = 0, RepairPlans((), False)
    while not found.done:
        page += 1
        found = (await operator.leader.call(READ_PLANS, ReadInspection(number, page), ATTEMPT_MS)).body
    return found.plans


async def _apply(operator: Operator, pairs: Sequence[tuple[Finding, Plan]]) -> list[Step]:
    """Apply repairs one after the other. Each contains the number of those before it, so that none is applied twice."""
    steps: list[Step] = []
    done = 0
    with Meter("repairing", "findings", len(pairs)) as meter:
        for finding, plan in pairs:
            assert plan.repair is not None, plan
            try:
                await mutate(operator, Op.MEND, msgspec.structs.replace(plan.repair, mended=plan.repair.mended + done))
            except UserError as refused:
                steps.append(Step(finding, plan.text, f"refused: {refused}"))
            else:
                done += 1
                steps.append(Step(finding, plan.text, "repaired"))
            meter.advance(1)
    return steps


async def _replicas(operator: Operator, findings: Sequence[Finding], *, apply: bool) -> list[Step]:
    """Report bad copies of chunks: their targets check them, and fetch a good copy if there is one."""
    codes = {
        Kind.MISSING_REPLICA: ChunkMissing.code,
        Kind.DAMAGED_REPLICA: ChunkCorrupt.code,
        Kind.WRONG_REPLICA: ChunkCorrupt.code,
    }
    steps: list[Step] = []
    bad: list[BadReplica] = []
    for found in findings:
        code = next((code for kind, code in codes.items() if kind == found.kind), None)
        if code is None or found.target is None or found.chunk is None:
            steps.append(Step(found, found.remedy, "reported"))
            continue
        text = f"have target {found.target} fetch a good copy"
        steps.append(Step(found, text, "ordered" if apply else "planned"))
        bad.append(BadReplica(found.target, found.chunk, code))
    for start in range(0, len(bad) if apply else 0, BAD_REPLICAS_MAX):
        request = ReportReplicas(tuple(bad[start : start + BAD_REPLICAS_MAX]))
        await operator.leader.call(REPORT_REPLICAS, request)
    return steps


app = fsck.app
app.command("repair")(repair)

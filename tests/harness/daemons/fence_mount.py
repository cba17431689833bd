"""`patient_mount.py`, whose fence tells a test what it has noticed: ``fence_mount.py mount POINT ...``."""

import json
import runpy
import sys
from pathlib import Path

import trio

from shoalfs.fs.fuse import job_fence


def question_of(point: Path) -> Path:
    """The test creates this file, and the mount renames it once it has the answer."""
    return point.with_suffix(".question")


def answer_of(point: Path) -> Path:
    """``at_risk``: the names of these jobs. ``scans``: how many looks at all processes have begun."""
    return point.with_suffix(".answer")


def main(point: Path) -> None:
    run, running_jobs, scans = job_fence.JobFence.run, job_fence._running_jobs, 0

    def counted():
        nonlocal scans
        scans += 1
        return running_jobs()

    async def answering(fence, *arguments):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, fence, *arguments)
            while True:
                await trio.sleep(0.05)
                if (question := question_of(point)).exists():
                    fence._count_changes()
                    at_risk = [job.name for job, _ in fence._at_risk]
                    question.write_text(json.dumps({"at_risk": at_risk, "scans": scans}))
                    question.rename(answer_of(point))

    job_fence.JobFence.run, job_fence._running_jobs = answering, counted
    runpy.run_path(str(Path(__file__).with_name("patient_mount.py")))


if __name__ == "__main__":
    main(Path(sys.argv[2]))

"""A writer in a shared directory is asked only about the older names that it has used, so it can hold up no others."""

import pytest
import trio

from sim.shared.ranks import run_job


@pytest.mark.parametrize("older", [20, 150], ids=["listed for its lease", "too many for a lease"])
@pytest.mark.parametrize("number", [0, 1], ids=["a recent kernel", "an old kernel"])
def test_removal_of_an_older_name_recalls_only_those_who_have_used_it(older, number):
    async def script(job):
        writer, other, remover = job.ranks[number], job.ranks[1 - number], job.ranks[2]
        for count in range(older):
            await remover.put(f"d/old-{count}")
        await trio.sleep(5)
        await writer.find("d/old-0")
        for count in range(8):
            await (writer, other)[count % 2].put(f"d/{count}")
        await trio.sleep(0.1)
        assert await remover.find("d") in job.coherence.sharing.inodes
        asked, push = [], job.coherence.recalls.push
        job.coherence.recalls.push = lambda session, *more, **named: (
            asked.append(session) or push(session, *more, **named)
        )
        await remover.linux.unlink(await remover.name("d/old-1"))
        assert writer.mount.session.session not in asked
        await remover.linux.unlink(await remover.name("d/old-0"))
        assert writer.mount.session.session in asked
        assert await writer.find("d/old-0") is await writer.find("d/old-1") is None

    run_job(3, script)

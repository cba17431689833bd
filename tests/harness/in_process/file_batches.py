"""Lets a test delay, change or answer the batches in which a mount commits its new files."""

import msgspec

from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ShoalError, from_wire, wire_code
from shoalfs.fs.pending.queue.change_queue import step_of
from shoalfs.mds import messages as m
from shoalfs.mds.messages.packed_files import unpacked
from shoalfs.mds.model.step import request_of


def intercept_files(client, monkeypatch, answer):
    """``await answer(send, requests)`` returns for each CREATE its reply or error, as ``await send(requests)`` does.
    An error of the transport fails the whole batch. Batches with other steps pass."""
    take_steps = client.session.take_steps

    async def intercepted(number, commands):
        if len(commands) > 1 or any(step.op != m.Op.CREATE for step in commands[0]):
            return await take_steps(number, commands)
        stepped, leases = m.Stepped((), (), (), ()), (False, ())

        async def send(requests):
            nonlocal stepped, leases
            (reply,), *leases = await take_steps(number, [[step_of(m.Op.CREATE, one, one.ino) for one in requests]])
            if isinstance(reply, ShoalError):
                return [reply] * len(requests)
            stepped = reply
            return [_result(outcome) for outcome in reply.outcomes]

        outcomes = tuple(map(_outcome, await answer(send, [request_of(step) for step in commands[0]])))
        return [msgspec.structs.replace(stepped, outcomes=outcomes)], *leases

    monkeypatch.setattr(client.session, "take_steps", intercepted)


def _result(outcome):
    if outcome.code:
        return from_wire(outcome.code, outcome.text)
    return msgspec.msgpack.decode(outcome.body, type=m.Created)


def _outcome(result):
    if isinstance(result, PeerUnreachable | DeadlineExceeded):
        raise result
    if isinstance(result, ShoalError):
        return m.Outcome(wire_code(result), str(result))
    return m.Outcome(0, "", msgspec.Raw(msgspec.msgpack.encode(result)))


def operations(request):
    """Those of a MUTATE, with each step in the place of its batch."""
    for command in request.commands:
        is_batch = command.op == m.Op.STEPS
        steps = unpacked(msgspec.msgpack.decode(command.body, type=m.Steps).steps) if is_batch else [command]
        yield from (one.op for one in steps)

"""Agree on the planned step with the other nodes, and perform it if this node is its actor.

1. The actor broadcasts a `Proposal`, which starts a round of `consent`.
2. Each node that has planned the same step replies with `Consent`, unless it is bound to another
   actor. It keeps a proposal for a while, because its own plan may only be lagging.
3. With enough consent, the actor performs the step. The round also ends if the plan changes.
4. If the step is still planned a second later, the actor tries again. After `MAX_STEP_ATTEMPTS`, it
   reports the failure in its status, which makes all nodes skip that kind of step for a while.
"""

from typing import Final, NamedTuple

from ....gossip.protocol.messages import NodeId
from ..rules.model import FailedStep, NodeReport, Plan, Step
from .consent import ConsentPromise, ConsentRound, has_consent, may_proceed_without_consent
from .host import PlannerHost
from .members import MemberTable
from .messages import Consent, Proposal

MAX_STEP_ATTEMPTS: Final = 3
SKIP_FAILED_STEP_MS: Final = 60_000
_STEP_RETRY_MS: Final = 1_000


class _StepAttempts(NamedTuple):
    """This node's consecutive attempts to perform a step."""

    step: Step
    attempt_count: int
    last_at: int


class _SkippedStep(NamedTuple):
    """A kind of step that this node has given up on, and reports until a deadline."""

    until: int
    failed_step: FailedStep


class StepRunner:
    """One node's part in performing steps, as their actor or as a voter."""

    def __init__(self, host: PlannerHost, members: MemberTable, promise: ConsentPromise) -> None:
        self._host = host
        self._members = members
        self._consent_promise = promise
        #: The unanswered proposals by sender, each with the time of its arrival.
        self._received_proposals: dict[NodeId, tuple[int, Proposal]] = {}
        self._consent_round: ConsentRound | None = None
        self._attempts: _StepAttempts | None = None
        self._skipped_step: _SkippedStep | None = None

    # ---- the voter ----

    def on_proposal(self, sender: NodeId, proposal: Proposal, now: int) -> None:
        if proposal.step is None:
            self._received_proposals.pop(sender, None)
            self._consent_promise.release(sender)
        else:
            self._received_proposals[sender] = (now, proposal)

    def answer_proposals(self, step: Step | None, now: int) -> None:
        """Consent to the planned step, after ending this node's own round for any other step."""
        timeout_ms = self._members.settings.consent_timeout_ms
        if self._consent_round is not None and self._consent_round.step != step:
            self.end_consent_round()
        for sender, (received_at, proposal) in list(self._received_proposals.items()):
            if now - received_at > timeout_ms // 2:
                del self._received_proposals[sender]
            elif proposal.step == step and self._consent_promise.try_grant(sender, now, timeout_ms):
                del self._received_proposals[sender]
                self._members.send(sender, Consent(proposal.sent_at))

    # ---- the actor ----

    def on_consent(self, sender: NodeId, consent: Consent) -> None:
        """Count a node's consent, unless it belongs to an earlier round."""
        current = self._consent_round
        if current is not None and current.proposal_sent_at == consent.proposal_sent_at:
            current.consenting_ids.add(sender)

    def pending_proposal(self) -> Proposal | None:
        """Return the proposal of this node's current round, if there is one."""
        current = self._consent_round
        return None if current is None else Proposal(current.proposal_sent_at, current.step)

    def try_execute_step(self, plan: Plan, report: NodeReport, planned_at: int, now: int) -> bool:
        """If the plan's step is this node's, request consent and return whether it was performed.

        After a step, the caller must send the new status, and then call `end_consent_round`.
        """
        step = plan.step
        if step is None or step.actor_id != self._host.node_id:
            return False
        attempts = self._recent_attempts(step, now)
        if attempts is not None and now - attempts.last_at < _STEP_RETRY_MS:
            return False
        attempt_count = 0 if attempts is None else attempts.attempt_count
        if attempt_count >= MAX_STEP_ATTEMPTS:
            failed_step = FailedStep(step.kind, self._host.last_step_failure())
            self._attempts = None
            self._skipped_step = _SkippedStep(now + SKIP_FAILED_STEP_MS, failed_step)
            return False
        timeout_ms = self._members.settings.consent_timeout_ms
        self._request_consent_if_needed(step, timeout_ms, now)
        may_act = self._consent_round is not None and has_consent(self._consent_round, plan)
        if not (may_act or may_proceed_without_consent(step, report, now - planned_at, timeout_ms)):
            return False
        self._attempts = _StepAttempts(step, attempt_count + 1, now)
        self._host.execute_step(step, plan.reason)
        return True

    def _recent_attempts(self, step: Step, now: int) -> _StepAttempts | None:
        attempts = self._attempts
        if attempts is None or attempts.step != step:
            return None
        return attempts if now - attempts.last_at < SKIP_FAILED_STEP_MS else None

    def _request_consent_if_needed(self, step: Step, timeout_ms: int, now: int) -> None:
        """Start a new round, unless the consent of the current one is still usable."""
        current = self._consent_round
        if current is not None and now - current.proposal_sent_at <= timeout_ms // 2:
            return
        self.end_consent_round()
        node_id = self._host.node_id
        if self._consent_promise.try_grant(node_id, now, timeout_ms):
            self._consent_round = ConsentRound(step, now, {node_id})
            self._members.broadcast(Proposal(now, step))

    def end_consent_round(self) -> None:
        """Release all nodes from their consent to this node's step."""
        if self._consent_round is not None:
            self._consent_round = None
            self._consent_promise.release(self._host.node_id)
            self._members.broadcast(Proposal(0, None))

    def failed_step(self, now: int) -> FailedStep | None:
        """Return the kind of step that this node is currently skipping, if any."""
        skipped = self._skipped_step
        return skipped.failed_step if skipped is not None and now < skipped.until else None

    def stop_skipping(self) -> None:
        self._skipped_step = None

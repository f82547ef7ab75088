"""Access control mutants: role permissions, authorization, task ownership and worker certificates."""

from __future__ import annotations

from tests.verification.mutants.mutant import TESTS, Edit, Mutant

CERTIFICATE_AUTH = "raftd/rpc/authentication/certificate_auth.py"

MUTANTS = (
    Mutant(
        "show the usage of redacted tasks",
        "a submitter cannot see the usage or the last output line of another owner's task",
        (
            Edit(
                "raftd/services/scheduler/status.py",
                "is_reporting and not is_redacted(task.spec)",
                "is_reporting",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftctl/commands/status/test_usage.py",),
    ),
    Mutant(
        "authorize only the first output cursor",
        "a batched read cannot include another owner's task",
        (
            Edit(
                "raftd/services/scheduler/output_reads/handler.py",
                "validate_access(state, name)",
                "validate_access(state, self._request.cursors[0].task_id)",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftctl/client/reads/test_task_output.py",),
    ),
    Mutant(
        "let a viewer make a backup",
        "each role may call only its permitted RPCs",
        (Edit("raftd/rpc/permissions.py", '"Admin/Backup": _OPERATORS', '"Admin/Backup": _VIEWERS'),),
        checks=(TESTS,),
        tests=("tests/raftctl/test_roles.py",),
    ),
    Mutant(
        "trust a follower's authorization of a forwarded principal",
        "the leader reauthorizes a forwarded principal, because the follower may have missed a revocation",
        (Edit(CERTIFICATE_AUTH, "if principal is not node:", "if False:"),),
        checks=(TESTS,),
        tests=("tests/raftd/rpc/test_authorization.py",),
    ),
    Mutant(
        "trust a principal forwarded by a worker",
        "only members may forward a principal",
        (Edit(CERTIFICATE_AUTH, "if on_behalf_of and node.role is AccessRole.MEMBER:", "if on_behalf_of:"),),
        checks=(TESTS,),
        tests=("tests/raftd/rpc/test_principal.py",),
    ),
    Mutant(
        "let a submitter access other owners' tasks",
        "submitters and attempts change and read only their own tasks",
        (Edit("raftd/services/ownership.py", "if not is_redacted(spec):", "if True:"),),
        checks=(TESTS,),
        tests=("tests/raftd/services/test_ownership.py",),
    ),
    Mutant(
        "let a worker renew the certificate of any store",
        "a worker cannot enroll other workers without an invitation token",
        (
            Edit(
                "raftd/services/admin/invitations.py",
                "if principal.store_id not in (0, store_id):",
                "if False:",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftctl/commands/cluster/test_revocation.py",),
    ),
    Mutant(
        "accept stream messages after the token is revoked",
        "every message on a stream is authorized",
        (
            Edit(
                "raftd/rpc/authorization.py", "in request:\n                self._check()\n", "in request:\n"
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/rpc/test_authorization.py",),
    ),
    Mutant(
        "finish a key rotation despite a concurrent member removal",
        "a member that is removed during a rotation never has the final key",
        (
            Edit(
                "raftd/scheduler/rules/key_rotation.py",
                " if removed_count == keys.removed_count else None",
                "",
            ),
        ),
        checks=(TESTS,),
        tests=("tests/raftd/scheduler/rules/test_key_rotation.py",),
    ),
)

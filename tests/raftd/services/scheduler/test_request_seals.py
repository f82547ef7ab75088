"""What the log stores about a request's variables."""

from raftd.codec.api import decode_submission
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.rules.request_ids import DIGEST_BYTES, is_same_request
from raftd.security.certificates import Signer, create_signer
from raftd.services.scheduler.request_seals import seal_submission

OLD_KEY, NEW_KEY = create_signer(1), create_signer(1)


def seal(content: bytes, signer: Signer, request_id: str = "a", arg: str = "x") -> bytes:
    message = pb.Submission(
        kind="noop", args=[arg], request_id=request_id, content_digest=content, edition=pb.EDITION_V2
    )
    return seal_submission(decode_submission(message, 0), message, signer).digest


def test_guess_cannot_be_confirmed_without_the_signing_key() -> None:
    stored = seal(b"secret", OLD_KEY)
    assert stored[:DIGEST_BYTES] == seal(b"", OLD_KEY)  # independent of the secret
    assert stored[-DIGEST_BYTES:] != seal(b"secret", NEW_KEY)[-DIGEST_BYTES:]
    assert stored[-DIGEST_BYTES:] != seal(b"secret", OLD_KEY, request_id="b")[-DIGEST_BYTES:]


def test_repeat_is_a_duplicate_after_key_rotation() -> None:
    stored = seal(b"secret", OLD_KEY)
    assert is_same_request(stored, seal(b"secret", NEW_KEY))
    assert not is_same_request(stored, seal(b"secret", NEW_KEY, arg="y"))
    assert not is_same_request(stored, seal(b"secret", OLD_KEY, arg="y"))
    assert not is_same_request(stored, seal(b"other", OLD_KEY))

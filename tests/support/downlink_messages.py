"""The messages in which a server sends one version of the model after the other."""

from __future__ import annotations

from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict

from flwr_robustcomp.compressors import Drive, Eden
from flwr_robustcomp.wire.downlink import Form
from flwr_robustcomp.wire.downlink.records import HEADER, Header, Held, change_record, snapshot_record
from flwr_robustcomp.wire.downlink.replica import Replica, change_to
from flwr_robustcomp.wire.flower import addressed, envelope
from tests.support.apps import Model


class Server:
    """Writes what a server would send, one version after the other."""

    def __init__(self) -> None:
        self.replica = Replica.empty()

    @property
    def held(self) -> Held:
        return Held(version=self.replica.version, digest=self.replica.digest if self.replica.version else "")

    def next(self, model: Model) -> RecordDict:
        base, version = self.held, self.replica.version + 1
        rung = Eden(bits=8) if version == 1 else Drive().for_round(version)
        change = change_to(model, self.replica, rung, ())
        self.replica = self.replica.after(change)
        return content(Header.between("arrays", base, self.held), change_record(change, version))

    def snapshot(self) -> RecordDict:
        header = Header(form=Form.DENSE, key="arrays", version=self.held.version, digest=self.held.digest)
        return content(header, snapshot_record(self.replica))


def content(header: Header, arrays: ArrayRecord) -> RecordDict:
    config = ConfigRecord({"server-round": 1, "lr": 0.1})
    return RecordDict({"arrays": arrays, "config": config, HEADER: header.record()})


def message(told: RecordDict, kind: str = "train") -> Message:
    return addressed(told, envelope(Message(told, 7, kind), "1"))

"""The messages in which a server sends one version of the model after the other."""

from __future__ import annotations

from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.wire.downlink import Form
from flwr_robustcomp.wire.downlink.records import HEADER, Header, Held, change_record, whole_array
from flwr_robustcomp.wire.downlink.replica import Replaced, Replica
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
        if version == 1:
            self.replica = Replica.of(1, model)
            change = {name: Replaced(values) for name, values in self.replica.values.items()}
        else:
            large = [name for name, tensor in model.items() if tensor.is_floating_point() and tensor.numel() > 64]
            change, self.replica, _ = self.replica.towards(model, dict.fromkeys(large, Arraywise().for_round(version)))
        return content(Header.between("arrays", base, self.held), change_record(change, version))

    def whole(self) -> RecordDict:
        header = Header(form=Form.QUANTISED, key="arrays", version=self.held.version, digest=self.held.digest)
        return content(header, ArrayRecord({name: whole_array(values) for name, values in self.replica.values.items()}))


def content(header: Header, arrays: ArrayRecord) -> RecordDict:
    config = ConfigRecord({"server-round": 1, "lr": 0.1})
    return RecordDict({"arrays": arrays, "config": config, HEADER: header.record()})


def message(told: RecordDict, kind: str = "train") -> Message:
    return addressed(told, envelope(Message(told, 7, kind), "1"))

"""A reply's list of tied arrays."""

import pytest
import torch
from flwr.app import ConfigRecord, RecordDict

from flwr_robustcomp import WireError, wire
from flwr_robustcomp.compressors.packing.layout import Layout


@pytest.mark.parametrize("tied", ["1,0,2,1", "0,1", "1,1", "2,0,2,1", "1"], ids=["chain", "later", "itself", "twice", "odd"])
def test_an_array_is_tied_once_and_to_an_earlier_untied_one(tied):
    layout = Layout.of({name: torch.ones(2) for name in "abc"})
    with pytest.raises(WireError, match="earlier, untied"):
        wire.exact.read(RecordDict({wire.exact.RECORD: ConfigRecord({"tied": tied})}), layout)

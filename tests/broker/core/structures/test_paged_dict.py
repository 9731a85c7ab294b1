import random

from broker.core.structures import paged_dict
from broker.core.structures.paged_dict import PagedDict


def test_paged_dict_behaves_like_dict_with_immutable_snapshots(monkeypatch):
    monkeypatch.setattr(paged_dict, "PAGE_ITEMS", 4)
    chance, paged, model, snapshots = random.Random(1), PagedDict(), {}, []
    keys = [chance.randbytes(15) for _ in range(40)]
    for step in range(2000):
        key = chance.choice(keys)
        assert (paged.get(key), key in paged) == (model.get(key), key in model)
        if key in model and chance.random() < 0.5:
            assert paged.pop(key) == model.pop(key)
        else:
            paged[key] = model[key] = b"%d" % step
        assert (len(paged), list(paged.items())) == (len(model), list(model.items()))
        if step % 50 == 0:
            snapshots.append((paged.snapshot(), list(model.items())))
    for pages, expected in snapshots:
        assert [item for page in pages for item in page.items()] == expected
        assert all(pages[:-1]) and max(map(len, pages)) <= 4

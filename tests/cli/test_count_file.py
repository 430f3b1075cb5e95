"""The CSV files of `redbolt stock set --from` are read correctly, or refused with the line and the cause."""

import re

import pytest

from redbolt._cli.count_file import read_count_file
from redbolt._cli.count_rows import CountFileError


def counts_in(contents):
    data = contents.encode() if isinstance(contents, str) else contents
    return {entry.article: entry.quantity for entry in read_count_file(data).entries}


@pytest.mark.parametrize(
    "contents",
    [
        "item,count\nchair,12\nlamp,0\n",
        "chair,12\nlamp,0",
        "chair\t12\rlamp\t0\r",
        "chair;12,0\r\nlamp;0,00\r\n",
        "sep=|\r\nchair|12\r\nlamp|0\r\n",
        '"Item", "Qty"\n "chair", "12.0"\n lamp , 0 \n',
        "Stock, Berlin;;\n;;\nSKU;On hand;\n\nchair;12;\n;;\nlamp;0;;\n",
        "Stock;Berlin\nitem;count\nchair;12\nlamp;0\n",
        "Inventur\nArtikel;Bestand\nchair;12\nlamp;0\n",
        ",chair,12\n,lamp,0\n",
        "count,item\n12,chair\n0,lamp\n",
        'sku,price,note,quantity\nchair,"1,50","two\nlines",12\nlamp,3,a;5,0\n',
        "item,count\nchair,12\nlamp,0\n".encode("utf-8-sig"),
        "item\tcount\r\nchair\t12\r\nlamp\t0\r\n".encode("utf-16"),
        "Möbel\nArtikel;Stück\nchair;12\nlamp;0\n".encode("cp1252"),
        "товар;остаток\nchair;12\nlamp;0\n".encode("cp1251"),
    ],
)
def test_each_way_to_save_a_sheet_gives_the_same_counts(contents):
    assert counts_in(contents) == {"chair": 12, "lamp": 0}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_names_are_kept_as_written(encoding):
    text = '007,1\n"a,b",2\nx;y,3\nStühle,4\n椅子,5\ntotal,6\n'
    assert counts_in(text.encode(encoding)) == {
        "007": 1,
        "a,b": 2,
        "x;y": 3,
        "Stühle": 4,
        "椅子": 5,
        "total": 6,
    }


@pytest.mark.parametrize(
    "text",
    ["1234000.0", "1,234,000", "1.234.000", "1 234 000", "1\xa0234\xa0000", "1'234'000", "1.234.000,00"],
)
def test_number_with_one_reading_is_accepted(text):
    assert counts_in(f"chair;{text}\n") == {"chair": 1_234_000}


@pytest.mark.parametrize(
    "text",
    [
        "1,000",
        "1.234",
        "12.5",
        "1,234.5",
        "1,234,00",
        "12 34",
        "-1.5",
        "+1",
        "1E+06",
        "5 kg",
        "#N/A",
        "9" * 17,
    ],
)
@pytest.mark.parametrize("template", ["chair;{}\nlamp;1\n", 'item,count\nchair,"{}"\n'])
def test_other_numbers_are_refused_even_in_the_first_row(template, text):
    with pytest.raises(CountFileError, match=r"line \d: the count"):
        counts_in(template.format(text))


@pytest.mark.parametrize(
    ("contents", "message"),
    [
        ("chair,1\n\nlamp,2\nchair ,1\n", "line 4: 'chair' is also on line 1"),
        ("sep=;\nchair;1\nlamp;\n", "line 3: 'lamp' has no count"),
        ("chair,\nlamp,1\n", "line 1: 'chair' has no count"),
        ("item,count\n,1\n", "line 2: the item's name is missing"),
        ("item,count\nchair,1,000\n", "line 2: the cell '000' is in no column"),
        ("chair,1,000\n", "line 1: it has 3 cells"),
        ("sku,item,count\n1,chair,2\n", "line 1: the columns 'sku', 'item' mean the same"),
        ("qty,EAN\n5,4006381333931\n", "line 1: the count must be"),
        ("chair,1\nitem,count\nlamp,2\n", "line 1: a count is above the header"),
        ('item,count,note\nchair,1,"open\nlamp,2,\n', "line 2: it is not valid CSV"),
        ('item,count,note\nchair,1,"a\nb"\nlamp,x\n', "line 4: the count 'x'"),
        ("4.00638E+12,1\n", "line 1: the spreadsheet has rounded"),
        ("chair,1\n\ufefflamp,1\n", "line 2: the name '\\ufefflamp' has an invisible character"),
        ("chair,1\nlamp,2\nTotal,3\n", "line 3: 'Total' is the sum"),
        ("x" * 5000 + ",1\n", "line 1: an item name must not be empty or longer"),
        ("chair 1\nlamp 2\n", "separated by a comma"),
        ("item,count\n" + "chair,x\n" * 15, "and 5 more"),
        ("chair,1\nStühle,2\n".encode("cp1252"), "line 2: the name 'St\ufffdhle' is not UTF-8"),
        (b"PK\x03\x04\x14\x00", "it is a workbook"),
        ("item,count\n", "it has no counts"),
        ("", "it has no counts"),
    ],
    ids=lambda value: ascii(value)[:40],
)
def test_error_names_the_line_and_the_cause(contents, message):
    with pytest.raises(CountFileError, match=re.escape(message)):
        counts_in(contents)


def test_semicolons_in_every_name_are_no_separator():
    assert counts_in("chair;oak;red,1\nlamp;tin;red,2\n") == {"chair;oak;red": 1, "lamp;tin;red": 2}


@pytest.mark.parametrize("text", ["-2", "-2.0000", "\u22122", "'-2"])
def test_negative_count_leaves_nothing_on_hand(text):
    [chair, _] = read_count_file(f"chair;{text}\nlamp;1\n".encode()).entries
    assert (chair.stated, chair.quantity) == (-2, 0)


@pytest.mark.parametrize("digits", [17, 100_000, 200_000])
def test_very_long_count_is_refused_with_the_limit(digits):
    with pytest.raises(CountFileError) as refusal:
        counts_in(f"chair,{'9' * digits}\n")
    assert (
        str(refusal.value) == f"line 1: the count has {digits} digits, but the largest is 10**15: correct it"
    )

"""`redbolt stock set --from` reads the right columns of a shop system's export, or refuses to guess."""

import re

import pytest

from redbolt._cli.count_file import read_count_file
from redbolt._cli.count_rows import CountFileError

# Made-up rows below some of each system's headings. Each has 12 chairs for sale, and no lamps.
SHOPIFY_PRODUCTS = """\
Handle,Title,Body (HTML),Variant SKU,Variant Inventory Qty,Variant Price
chair,Chair,"<p style=""a:b;"">Oak;
&amp; ash;
&amp; elm;
&amp; yew;
&amp; fir;
&amp; teak;</p>",CH,12,89.00
chair,,,,,
lamp,Lamp,,LA,-2,39.00
"""
SHOPIFY_INVENTORY = """\
Handle,SKU,Location,Committed (not editable),Available (not editable),On hand (current),On hand (new)
chair,CH,Depot,7,12,19,
chair,CH,Shop,not stocked,not stocked,not stocked,
lamp,LA,Depot,4,0,4,
"""
WOOCOMMERCE = """\
\ufeffID,Type,SKU,Name,"In stock?",Stock,"Low stock amount"
1,variable,CH,Chair,1,12,2
2,variation,CH-RED,"Chair - red",1,parent,
3,simple,LA,Lamp,backorder,'-2,
4,simple,,Card,1,,
"""
MAGENTO = """\
sku,store_view_code,price,qty,out_of_stock_qty,is_in_stock
CH,,89.000000,12.0000,0.0000,1
CH,german,,,,
LA,,39.000000,-2.0000,0.0000,0
"""
AMAZON = """\
sku\tproduct-name\tafn-warehouse-quantity\tafn-fulfillable-quantity
CH\tChair, 18" wide\t19\t12
LA\tLamp\t4\t0
"""
SQUARE = """\
,,,,
Token,Item Name,SKU,Current Quantity Depot,New Quantity Depot
T1,Chair,CH,12,
T2,Lamp,LA,-1,
T3,Coffee,,,
"""
ODOO = """\
"Internal Reference","Name","Quantity On Hand","Free To Use Quantity"
"CH","Chair","19.0","12.0"
"LA","Lamp","4.0","0.0"
"""


def counts_in(text, *headings):
    return {entry.article: entry.quantity for entry in read_count_file(text.encode(), *headings).entries}


def short_id(value):
    return ascii(value)[:40]


@pytest.mark.parametrize(
    ("export", "headings", "skipped_lines"),
    [
        (SHOPIFY_PRODUCTS, ("variant sku", "Variant Inventory Qty"), [8]),
        (SHOPIFY_INVENTORY, (None, "Available (not editable)"), [3]),
        (WOOCOMMERCE, ("SKU", "Stock"), [3, 5]),
        (MAGENTO, ("sku", None), [3]),
        (AMAZON, (None, "afn-fulfillable-quantity"), []),
        (SQUARE, ("SKU", "Current Quantity Depot"), [5]),
        (ODOO, ("Internal Reference", "Free To Use Quantity"), []),
        (",Code,Left,Price\n0,CH,12,89\n1,LA,0,39\n", ("Code", "Left"), []),
    ],
    ids=short_id,
)
def test_export_asks_for_the_options_and_loads_with_them(export, headings, skipped_lines):
    with pytest.raises(CountFileError, match="--count-column"):
        counts_in(export)
    assert counts_in(export, *headings) == {"CH": 12, "LA": 0}
    assert [row.line for row in read_count_file(export.encode(), *headings).skipped] == skipped_lines


@pytest.mark.parametrize(
    "other",
    ["Available", "qty_available", "Free To Use", "Salable Quantity", "Counted", "New Quantity", "Committed"],
)
@pytest.mark.parametrize("item_heading", [None, "sku"])
def test_second_quantity_is_refused_until_the_count_is_named(other, item_heading):
    export = f"SKU,On hand,{other}\nLA,0,0\nCH,10,2\n"
    with pytest.raises(CountFileError, match=f"'On hand', '{other}' have different.*--count-column"):
        counts_in(export, item_heading)
    assert counts_in(export, item_heading, other) == {"CH": 2, "LA": 0}
    assert counts_in(export, item_heading, "on hand") == {"CH": 10, "LA": 0}


@pytest.mark.parametrize(
    ("heading", "cell"),
    [
        ("Available", "12.0"),
        ("Available", "yes"),
        ("Available", "10.01.2027"),
        ("Available for order", "1"),
        ("is_available", "1"),
        ("On Hand Value", "1068.00"),
        ("Cost on hand", "534.50"),
        ("Last counted", "20270110"),
        ("Counted by", "7"),
        ("Counted", ""),
        ("Committed", "0"),
        ("Reserved", "3"),
        ("min_cart_qty", "1"),
        ("Description", "x" * 200_000),
    ],
    ids=short_id,
)
def test_column_that_casts_no_doubt_on_the_count_needs_no_option(heading, cell):
    assert counts_in(f"sku,qty,{heading}\nCH,12,{cell}\n") == {"CH": 12}


@pytest.mark.parametrize(
    ("export", "headings", "message"),
    [
        (
            "source_code,sku,quantity\na,CH,1\nb,CH,2\n",
            ("sku", "quantity"),
            "line 2: keep only one. If these",
        ),
        (ODOO, (None, None), "line 1 has 'Internal Reference', 'Name', 'Quantity On Hand', 'Free To Use"),
        (ODOO, ("Name", "Free"), "no column has the heading 'Free': correct --count-column\nline 1 has 'Int"),
        (ODOO, ("Name", None), "which column has the counts: name it with --count-column"),
        (ODOO, ("Name", "name"), "name the same column"),
        (SQUARE, ("SKU", "New Quantity Depot"), "it has no counts in column 5 ('New Quantity Depot')"),
        ("sku,qty,stock\nCH,1,2\n", (None, None), "mean the same: name the right one with --count-column"),
        ("sku,left,left\nCH,1,2\n", (None, "left"), "mean the same: keep only one"),
        ("sku,left\nCH,1,000\n", (None, "left"), "line 2: the cell '000' is in no column"),
        ("sku,left\nCH,1\nLA,1O\n", (None, "left"), "line 3: the count '1O'"),
    ],
    ids=short_id,
)
def test_export_with_two_readings_is_refused_with_the_remedy(export, headings, message):
    with pytest.raises(CountFileError, match=re.escape(message)):
        counts_in(export, *headings)

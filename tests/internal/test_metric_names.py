"""A metric's direction is known from its name or asked for, and is never the wrong one."""

import pytest
from sklearn import metrics

from flwr_robustcomp import ConfigurationError, Policy
from flwr_robustcomp._internal.metric_names import main_metrics, sign_of, with_sign
from flwr_robustcomp.simulations.apps.nodes import choose_metric, mean_metrics
from flwr_robustcomp.simulations.scenario.setup import loss_of

KERAS_HIGHER = """
    accuracy acc binary_accuracy categorical_accuracy sparse_categorical_accuracy top_k_categorical_accuracy
    sparse_top_k_categorical_accuracy auc auc_1 precision recall precision_at_recall recall_at_precision
    sensitivity_at_specificity specificity_at_sensitivity f1_score fbeta_score r2_score cosine_similarity pearson_correlation
    concordance_correlation io_u mean_io_u binary_io_u one_hot_io_u one_hot_mean_io_u output_1_accuracy
    AUC SparseTopKCategoricalAccuracy F1Score FBetaScore R2Score MeanIoU OneHotMeanIoU PrecisionAtRecall CosineSimilarity
"""
KERAS_LOWER = """
    loss output_1_loss binary_crossentropy categorical_crossentropy sparse_categorical_crossentropy binary_focal_crossentropy
    kl_divergence kld poisson hinge squared_hinge categorical_hinge huber logcosh log_cosh_error mean_squared_error
    root_mean_squared_error mean_absolute_error mean_absolute_percentage_error mean_squared_logarithmic_error mse mae mape msle
    BinaryCrossentropy KLDivergence LogCoshError RootMeanSquaredError MeanAbsolutePercentageError SquaredHinge
"""
KERAS_NEITHER = "true_positives true_negatives false_positives false_negatives TrueNegatives mean sum learning_rate"

HIGHER = """
    neg_loss NegLoss neg_val_loss neg-mse neg_mean_absolute_error top-1-accuracy top5_acc acc1 acc@5 valAcc testaccuracy
    Accuracy/test cifar10_accuracy cifar-100-accuracy per_class_accuracy mIoU mAP50-95 mAP@0.5 rougeL dice_coef macro-F1
"""
LOWER = """
    dice_loss iou_loss f1_loss kd_loss logloss valloss Loss/train val_loss_epoch error_rate word_error_rate ppl
    neg_log_likelihood negative_log_likelihood NegLogLikelihood nll squared_error_loss
"""
NEITHER = """
    accuracy_drop AccuracyDrop acc_gap accuracy_std std_accuracy loss_std loss_reduction loss_improvement delta_loss loss_scale
    drop_in_accuracy rounds_to_accuracy error_count 1-accuracy 100-acc one_minus_accuracy inv_loss -loss minus_loss
    negloss negative_loss neg_accuracy neg_recall neg_pair_loss neg_neg_loss train_loss-val_loss accuracy/loss loss_score
    backdoor_accuracy attack_acc error<0.1 lossless heatmap score reward num-examples
"""


def spellings(name):
    return [name, name.upper(), f"test_{name}", f"val_{name}", f"eval/{name}", f"server.{name}", f"{name}_val"]


def signs_of(name):
    """Return the signs of a name's spellings. Capitals would hide the words of CamelCase."""
    return {sign_of(spelling) for spelling in spellings(name) if name.islower() or not spelling.isupper()}


def test_every_scorer_of_scikit_learn_is_better_higher():
    assert [name for name in metrics.get_scorer_names() if signs_of(name) != {1}] in ([], ["max_error"])


def test_a_name_that_scikit_learn_has_used_in_both_directions_is_asked_for():
    assert (signs_of("max_error"), signs_of("neg_max_error")) == ({None}, {1})


def test_the_functions_of_scikit_learn_have_their_direction_or_none():
    for name in filter(str.islower, set(metrics.__all__) - {"max_error"}):
        expected = None
        if name.endswith(("_loss", "_error", "_deviance")) or name == "davies_bouldin_score":
            expected = -1
        elif name.endswith(("_score", "auc", "corrcoef", "v_measure")):
            expected = 1
        assert signs_of(name) == {expected}, name


@pytest.mark.parametrize(
    ("names", "sign"),
    [(KERAS_HIGHER + HIGHER, 1), (KERAS_LOWER + LOWER, -1), (f"{KERAS_NEITHER} {NEITHER}", None)],
    ids=["higher", "lower", "neither"],
)
def test_other_names_have_their_direction_or_none(names, sign):
    assert [name for name in names.split() if signs_of(name) != {sign}] == []


@pytest.mark.parametrize(("name", "better", "sign"), [("neg_log_loss", "higher", 1), ("brier_score", "lower", -1)])
def test_the_policy_the_alarm_and_the_trial_agree(name, better, sign):
    assert with_sign("metric", name) == (name, sign) and main_metrics([name]) == {name: sign}
    assert choose_metric({f"server.{name}": 0.5})["better"] == better


def test_an_unknown_name_is_asked_about_or_left_unwatched():
    with pytest.raises(ConfigurationError, match=r"policy\.keep_best.*:max or :min.*'accuracy_drop'"):
        Policy(keep_best="accuracy_drop")
    with pytest.raises(ConfigurationError, match=r"accuracy_drop:max or .*accuracy_drop:min"):
        choose_metric({"server.accuracy_drop": 0.5})
    assert main_metrics(["accuracy_drop", "1/loss", "1 - accuracy"]) == {}
    assert mean_metrics([{"loss_a": 2.0, "loss_b": 3.0}], "num-examples", "train.loss_a:min") == {"loss_a": 2.0}


def test_a_negated_loss_takes_the_place_of_a_loss():
    assert main_metrics(["neg_log_loss", "roc_auc"]) == {"roc_auc": 1, "neg_log_loss": 1}
    assert main_metrics(["loss", "pos_loss", "neg_loss"]) == {"loss": -1}
    assert loss_of({"acc": 0.5, "neg_loss": -2.0}, "acc", "higher") == loss_of({"acc": 0.5, "loss": 2.0}, "acc", "higher")
